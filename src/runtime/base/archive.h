// State serialization. An object passes its named scalars and buffers to an Archive.
#pragma once

#include <algorithm>
#include <concepts>
#include <cstdint>
#include <functional>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "tacit/extension.h"

namespace tacit {

// A model-sized vector. It may be on a device or scattered over tensors, so it is copied piece by piece.
struct StateVector {
  std::size_t size;
  // Copies the elements from `first` on to `values` when saving, and from `values` when loading.
  std::function<void(std::size_t first, std::span<float> values)> transfer;
  bool is_rank_local = false;  // it is meaningless to other ranks, like an error-feedback residual

  // Calls `body(first, piece)` for consecutive pieces of the vector, with scratch memory of their size.
  template <class Body>
  void for_each_piece(const Body& body) const {
    constexpr std::size_t max_piece_size = std::size_t{1} << 20;
    std::vector<float> piece(std::min(size, max_piece_size));
    for (std::size_t first = 0; first < size; first += piece.size())
      body(first, std::span(piece).first(std::min(piece.size(), size - first)));
  }
};

// A visitor used for both saving and loading, so the two cannot diverge. Entry names are part of the
// checkpoint format.
class Archive : public extension::State {
 public:
  using State::scalar;

  // Returns true when loading and false when saving.
  [[nodiscard]] virtual bool loading() const = 0;
  // Returns whether a buffer with this name and size can be loaded. Older files may lack it.
  [[nodiscard]] virtual bool contains(std::string_view /*name*/, std::size_t /*count*/) const { return true; }
  virtual void vector(std::string_view name, const StateVector& values) = 0;

  void buffer(std::string_view name, std::span<float> values, bool is_rank_local = false) {
    const auto transfer = [&](std::size_t first, std::span<float> piece) {
      const std::span<float> own = values.subspan(first, piece.size());
      loading() ? std::ranges::copy(piece, own.begin()) : std::ranges::copy(own, piece.begin());
    };
    vector(name, {values.size(), transfer, is_rank_local});
  }
  // Visits a string of bytes, whose size may change in loading.
  void bytes(const std::string& name, std::vector<std::byte>& values) {
    auto size = static_cast<std::int64_t>(values.size());
    scalar(name + "_bytes", size);
    const std::size_t words = (static_cast<std::size_t>(size) + sizeof(float) - 1) / sizeof(float);
    std::vector<float> padded(words);
    const std::span<std::byte> view = std::as_writable_bytes(std::span(padded));
    if (!loading()) std::ranges::copy(values, view.begin());
    buffer(name, padded);
    if (loading()) values.assign(view.begin(), view.begin() + size);
  }
  // Visits any other integer, or a bool, as 64 bits.
  template <std::integral Integer>
  void scalar(std::string_view name, Integer& value) {
    auto wide = static_cast<std::int64_t>(value);
    scalar(name, wide);
    value = static_cast<Integer>(wide);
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
  void vector(std::string_view name, const StateVector& values) override {
    base_.vector(prefixed(name), values);
  }
  using Archive::scalar;

 private:
  [[nodiscard]] std::string prefixed(std::string_view name) const { return prefix_ + std::string(name); }

  Archive& base_;
  std::string prefix_;
};

}  // namespace tacit
