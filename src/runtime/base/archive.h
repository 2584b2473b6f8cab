// State serialization. An object passes its named scalars and buffers to an Archive.
#pragma once

#include <cstdint>
#include <span>
#include <string>
#include <string_view>
#include <utility>

namespace tacit {

// A visitor used for both saving and loading, so the two cannot diverge. Entry names are part of the
// checkpoint format.
class Archive {
 public:
  virtual ~Archive() = default;
  // Returns true when loading and false when saving.
  [[nodiscard]] virtual bool loading() const = 0;
  // Returns whether a buffer with this name and size can be loaded. Older files may lack it.
  [[nodiscard]] virtual bool contains(std::string_view /*name*/, std::size_t /*count*/) const { return true; }
  virtual void scalar(std::string_view name, double& value) = 0;
  virtual void scalar(std::string_view name, std::int64_t& value) = 0;
  virtual void buffer(std::string_view name, std::span<float> values) = 0;
  // Visits a buffer that is meaningless to other ranks, such as an error-feedback residual.
  virtual void rank_local_buffer(std::string_view name, std::span<float> values) { buffer(name, values); }

  void scalar(std::string_view name, long long& value) {
    std::int64_t converted = value;
    scalar(name, converted);
    value = converted;
  }
  void scalar(std::string_view name, int& value) {
    std::int64_t wide = value;
    scalar(name, wide);
    value = static_cast<int>(wide);
  }
  void scalar(std::string_view name, bool& value) {
    std::int64_t wide = value ? 1 : 0;
    scalar(name, wide);
    value = wide != 0;
  }
};

// Forwards to another archive, adding a prefix to every name.
class PrefixedArchive : public Archive {
 public:
  PrefixedArchive(Archive& base, std::string prefix) : base_(base), prefix_(std::move(prefix)) {}

  bool loading() const override { return base_.loading(); }
  bool contains(std::string_view name, std::size_t count) const override {
    return base_.contains(prefixed(name), count);
  }
  void scalar(std::string_view name, double& value) override { base_.scalar(prefixed(name), value); }
  void scalar(std::string_view name, std::int64_t& value) override { base_.scalar(prefixed(name), value); }
  void buffer(std::string_view name, std::span<float> values) override {
    base_.buffer(prefixed(name), values);
  }
  void rank_local_buffer(std::string_view name, std::span<float> values) override {
    base_.rank_local_buffer(prefixed(name), values);
  }
  using Archive::scalar;

 private:
  [[nodiscard]] std::string prefixed(std::string_view name) const { return prefix_ + std::string(name); }

  Archive& base_;
  std::string prefix_;
};

}  // namespace tacit
