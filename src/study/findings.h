// Caches the results of an experiment's runs in its output directory so that an interrupted experiment can
// resume.
#pragma once

#include <filesystem>
#include <functional>
#include <map>
#include <nlohmann/json_fwd.hpp>
#include <string>

#include "session/draft.h"

namespace tacit::study {

class Findings {
 public:
  // Loads the results of an interrupted experiment, if any. Throws Error if they have an unsupported format
  // version.
  explicit Findings(const std::filesystem::path& folder);
  static bool left_in(const std::filesystem::path& folder);
  static void forget(const std::filesystem::path& folder);

  // Returns the cached result for `key`, or computes and stores it. A null result is not stored.
  using Find = std::function<nlohmann::ordered_json()>;
  nlohmann::ordered_json look_up(const std::string& key, const Find& find);
  // Marks the experiment as finished.
  void keep() { file_.keep(); }

 private:
  std::map<std::string, std::string> known_;
  Draft file_;
};

}  // namespace tacit::study
