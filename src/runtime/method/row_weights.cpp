#include "method/row_weights.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <numeric>
#include <utility>

namespace tacit {
namespace {

constexpr std::size_t sampled_columns = 32;
constexpr double message_fraction = 1.0 / 64;  // that the moments add to a message
constexpr std::size_t max_scalars = 256;

// A moment travels as the exponent and two bits of its mantissa, from 2^-40 on. The code 0 stands for NaN.
constexpr int dropped_bits = 21, first_code = (127 - 40) << 2;

std::byte to_code(float moment) {
  if (!(moment >= 0)) return {};
  return static_cast<std::byte>(
      std::clamp((std::bit_cast<int>(moment) >> dropped_bits) - first_code, 1, 255));
}

float from_code(std::byte code) {
  return std::bit_cast<float>((std::to_integer<int>(code) + first_code) << dropped_bits |
                              1 << (dropped_bits - 1));
}

// Visits the embeddings and the output layer, which is taken to be the last of the other matrices.
template <class Visit>
void for_each_weighted(const MethodConfig& method, const Layout& layout, const Visit& visit) {
  if (!method.rescales || !method.inner->normalizes_updates()) return;
  const TensorInfo* output = nullptr;
  for (const TensorInfo& tensor : layout.tensors) {
    if (tensor.rows <= 1 || tensor.cols <= 1) continue;
    if (tensor.is_embedding) {
      visit(tensor);
    } else {
      output = &tensor;
    }
  }
  if (output != nullptr) visit(*output);
}

std::size_t weighted_rows(const MethodConfig& method, const Layout& layout) {
  std::size_t rows = 0;
  for_each_weighted(method, layout, [&](const TensorInfo& tensor) { rows += tensor.rows; });
  return rows;
}

}  // namespace

RowWeights::RowWeights(NodeContext& node)
    : node_(node), own_(weighted_rows(node.method, node.layout), NAN), others_(own_) {
  if (node.engine.size() == 1) return;
  std::size_t row = 0;
  for_each_weighted(node.method, node.layout, [&](const TensorInfo& tensor) {
    matrices_.push_back({node.layout.tensor_at(tensor.offset), tensor.offset, tensor.rows, tensor.cols, 1,
                         &others_[row], &own_[row]});
    row += tensor.rows;
  });
}

std::size_t RowWeights::scalar_count(const MethodConfig& method, const Layout& layout, double message_bytes) {
  const auto affordable = static_cast<std::size_t>(message_fraction * message_bytes) / sizeof(double);
  return std::min(
      {affordable + 1, max_scalars, (weighted_rows(method, layout) + sizeof(double) - 1) / sizeof(double)});
}

// Dividing by the mean cancels the scale of a node's loss and the age of its optimizer.
void RowWeights::measure() {
  // The moments of a caller's own optimizer are unknown here.
  const Buffer all =
      node_.storage == nullptr ? node_.method.inner->second_moments(node_.buffers.inner) : Buffer{};
  for (const tacit_rows& matrix : matrices_) {
    const Vec moments(matrix.own, matrix.rows);
    std::ranges::fill(moments, 0.0F);
    if (all.size > 0) {
      for (std::size_t row = 0; row < matrix.rows; ++row) {
        const float* const first = all.data + matrix.first + row * matrix.columns;
        moments[row] = std::accumulate(first, first + std::min(sampled_columns, matrix.columns), 0.0F);
      }
    }
    const double mean =
        std::accumulate(moments.begin(), moments.end(), 0.0) / static_cast<double>(matrix.rows);
    for (float& moment : moments) moment = mean > 0 ? static_cast<float>(moment / mean) : NAN;
  }
}

std::span<const double> RowWeights::encode(double message_bytes) {
  sent_.resize(scalar_count(node_.method, node_.layout, message_bytes));
  auto row = static_cast<std::size_t>(next_row_);
  for (std::byte& code : std::as_writable_bytes(std::span(sent_))) code = to_code(own_[row++ % own_.size()]);
  return sent_;
}

void RowWeights::receive(std::span<const Message> messages, std::size_t weight_at) {
  for (std::size_t k = 0; k < sent_.size() * sizeof(double); ++k) {
    float sum = 0, total = 0;
    for (std::size_t rank = 0; rank < messages.size(); ++rank) {
      const std::byte code = std::as_bytes(messages[rank].scalars.last(sent_.size()))[k];
      if (std::cmp_equal(rank, node_.engine.rank()) || code == std::byte{}) continue;
      const auto weight = static_cast<float>(messages[rank].scalars[weight_at]);
      sum += weight * from_code(code);
      total += weight;
    }
    if (total > 0) others_[static_cast<std::size_t>(next_row_) % others_.size()] = sum / total;
    ++next_row_;
  }
}

std::span<const tacit_rows> RowWeights::matrices(float share) {
  for (tacit_rows& matrix : matrices_) matrix.share = share;
  return matrices_;
}

void RowWeights::serialize(Archive& base) {
  PrefixedArchive archive(base, "row_moments.");
  if (own_.empty() || (archive.loading() && !archive.contains("own", own_.size()))) return;
  archive.scalar("next_row", next_row_);
  archive.buffer("own", own_);
  archive.buffer("others", others_, /*is_rank_local=*/true);
  std::ranges::replace(others_, 0.0F, NAN);  // after loading the state of another rank
}

}  // namespace tacit
