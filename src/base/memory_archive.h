// An in-memory Archive for copying state from one object to another.
#pragma once

#include <algorithm>
#include <map>
#include <string>
#include <utility>
#include <vector>

#include "base/archive.h"
#include "base/error.h"

namespace tacit {

// Saves until `start_loading` is called and loads afterward. Loading a name that was not saved throws Error.
class MemoryArchive final : public Archive {
 public:
  using Archive::scalar;

  void load() { loading_ = true; }

  [[nodiscard]] bool empty() const { return wholes_.empty() && reals_.empty() && buffers_.empty(); }

  bool loading() const override { return loading_; }
  bool holds(std::string_view name, std::size_t count) const override {
    const auto found = buffers_.find(name);
    return found != buffers_.end() && found->second.size() == count;
  }
  void scalar(std::string_view name, double& value) override {
    loading_ ? void(value = kept(reals_, name)) : keep(reals_, name, value);
  }
  void scalar(std::string_view name, std::int64_t& value) override {
    loading_ ? void(value = kept(wholes_, name)) : keep(wholes_, name, value);
  }
  void buffer(std::string_view name, std::span<float> values) override {
    if (!loading_) return keep(buffers_, name, std::vector<float>(values.begin(), values.end()));
    const std::vector<float>& there = kept(buffers_, name);
    if (there.size() != values.size()) fail("archive: {} was saved with a different size", name);
    std::copy(there.begin(), there.end(), values.begin());
  }

 private:
  template <class T>
  using Named = std::map<std::string, T, std::less<>>;

  template <class T>
  static void keep(Named<T>& all, std::string_view name, T value) {
    if (!all.emplace(name, std::move(value)).second) fail("archive: {} is saved twice", name);
  }
  template <class T>
  static const T& kept(const Named<T>& all, std::string_view name) {
    const auto found = all.find(name);
    if (found == all.end()) fail("archive: {} is missing", name);
    return found->second;
  }

  bool loading_ = false;
  Named<double> reals_;
  Named<std::int64_t> wholes_;
  Named<std::vector<float>> buffers_;
};

}  // namespace tacit
