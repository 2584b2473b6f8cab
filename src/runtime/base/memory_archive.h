// An in-memory Archive for copying state from one object to another.
#pragma once

#include <map>
#include <string>
#include <utility>
#include <vector>

#include "base/archive.h"
#include "base/error.h"

namespace tacit {

// Saves until `start_loading` is called and loads afterward. Loading a name that was not saved throws
// RuntimeError.
class MemoryArchive final : public Archive {
 public:
  using Archive::scalar;

  void start_loading() { loading_ = true; }

  [[nodiscard]] bool empty() const { return integers_.empty() && doubles_.empty() && buffers_.empty(); }

  bool loading() const override { return loading_; }
  bool contains(std::string_view name, std::size_t count) const override {
    const auto found = buffers_.find(name);
    return found != buffers_.end() && found->second.size() == count;
  }
  void scalar(std::string_view name, double& value) override {
    loading_ ? void(value = lookup(doubles_, name)) : insert(doubles_, name, value);
  }
  void scalar(std::string_view name, std::int64_t& value) override {
    loading_ ? void(value = lookup(integers_, name)) : insert(integers_, name, value);
  }
  void vector(std::string_view name, const StateVector& values) override {
    if (!loading_) insert(buffers_, name, std::vector<float>(values.size));
    std::vector<float>& saved = lookup(buffers_, name);
    if (saved.size() != values.size) fail("archive: {} was saved with a different size", name);
    if (values.size > 0) values.transfer(0, saved);
  }

 private:
  template <class T>
  using Map = std::map<std::string, T, std::less<>>;

  template <class T>
  static void insert(Map<T>& entries, std::string_view name, T value) {
    if (!entries.emplace(name, std::move(value)).second) fail("archive: {} is saved twice", name);
  }
  template <class T>
  static T& lookup(Map<T>& entries, std::string_view name) {
    const auto found = entries.find(name);
    if (found == entries.end()) fail("archive: {} is missing", name);
    return found->second;
  }

  bool loading_ = false;
  Map<double> doubles_;
  Map<std::int64_t> integers_;
  Map<std::vector<float>> buffers_;
};

}  // namespace tacit
