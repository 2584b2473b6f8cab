// Caches the results of an experiment's runs in its output directory so that an interrupted experiment can
// resume.
#pragma once

#include <filesystem>
#include <functional>
#include <map>
#include <nlohmann/json_fwd.hpp>
#include <string>

#include "files/atomic_file.h"

namespace tacit::experiments {

class ResultCache {
 public:
  // Loads the results of an interrupted experiment, if any. Throws RuntimeError if they have an unsupported
  // format version.
  explicit ResultCache(const std::filesystem::path& directory);
  static bool has_partial_results(const std::filesystem::path& directory);
  static void remove(const std::filesystem::path& directory);

  // Returns the cached result for `key`, or computes and stores it. A null result is not stored.
  using Compute = std::function<nlohmann::ordered_json()>;
  nlohmann::ordered_json get_or_compute(const std::string& key, const Compute& compute);
  // Marks the experiment as finished.
  void commit() { file_.commit(); }

 private:
  std::map<std::string, std::string> results_;
  AtomicFile file_;
};

}  // namespace tacit::experiments
