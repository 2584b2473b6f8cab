#include "kernels/send_pass.h"

#include <algorithm>
#include <array>
#include <cmath>

#include "kernels/ops.h"
#include "kernels/sparse_blocks.h"

namespace tacit::kernels {
namespace {

// All steps run on one tile before the next, so that only the first one waits for memory.
constexpr std::size_t tile_size = 8192;

void add_terms(std::span<const tacit_sparse_term> terms, std::size_t first, Buffer sum) {
  for (const tacit_sparse_term& term : terms) add_blocks(term, first, sum);
}

// Adds factor * (row weight - 1) * change to the residual.
void weight_rows(const tacit_pass& pass, std::size_t offset, Buffer change, Buffer residual) {
  for (const auto& [tensor, first, rows, columns, share, others, own] :
       std::span(pass.matrices, pass.matrix_count)) {
    const std::size_t end = std::min(offset + change.size, first + rows * columns);
    for (std::size_t begin = std::max(offset, first); begin < end;) {
      const std::size_t row = (begin - first) / columns;
      const Chunk part{begin - offset, std::min(end, first + (row + 1) * columns) - begin};
      const float weight = std::sqrt(own[row] / (share * own[row] + (1 - share) * others[row]));
      const Term excess{pass.factor * (weight - 1), part.of(change)};
      if (weight > 0) ops::combine(part.of(residual), std::array{Term{1, part.of(residual)}, excess});
      begin += part.size;
    }
  }
}

void take_samples(const tacit_pass& pass, std::size_t first, Buffer change) {
  for (std::size_t k = 0; k < pass.sample_count; ++k) {
    if (const std::size_t i = pass.sample_indices[k] - first; i < change.size)
      pass.samples[k] = change.data[i];
  }
}

}  // namespace

double send_piece(const tacit_pass& pass, const tacit_piece& piece) {
  const std::span own(pass.own, pass.own_count);
  const std::size_t block = own.empty() ? 1 : SparseFormat{own[0].group_size}.block_size();
  const std::size_t stride = std::max(block, tile_size / block * block);
  const bool has_samples = std::ranges::any_of(std::span(pass.sample_indices, pass.sample_count),
                                               [&](std::size_t i) { return i - piece.first < piece.size; });
  double squared_norm = 0;
  for (std::size_t done = 0; done < piece.size; done += stride) {
    const std::size_t first = piece.first + done, size = std::min(stride, piece.size - done);
    const Buffer x{piece.model + done, size}, shared{piece.shared + done, size},
        residual{piece.residual + done, size};
    add_terms({piece.offsets, piece.offset_count}, first, x);
    squared_norm += ops::accumulate_change({x, {piece.base + done, size}, piece.share}, residual,
                                           pass.factor + pass.lead, pass.decay);
    weight_rows(pass, first, x, residual);
    if (has_samples) take_samples(pass, first, x);
    for (const tacit_sparse_term& term : own) encode_blocks(term, first, residual);
    add_terms({pass.mean, pass.mean_count}, first, shared);
    ops::restart_change({x, shared, pass.share}, residual, pass.lead);
    add_terms(own, first, x);
  }
  return squared_norm;
}

}  // namespace tacit::kernels
