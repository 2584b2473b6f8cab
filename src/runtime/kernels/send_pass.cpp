#include "kernels/send_pass.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <cstdint>

#include "kernels/ops.h"
#include "kernels/sparse_blocks.h"

#define HWY_DISABLED_TARGETS (HWY_SSSE3 | HWY_SSE4 | HWY_AVX3_DL)
#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "kernels/send_pass.cpp"
#include <hwy/foreach_target.h>

#include "kernels/loops-inl.h"

// These loops run in order on one tile, and together prefetch the following one.
HWY_BEFORE_NAMESPACE();
namespace tacit::kernels::HWY_NAMESPACE {

template <class D>
HWY_INLINE hn::Vec<D> scaled(D d, float weight, hn::Vec<D> values) {
  return hn::Mul(hn::Set(d, weight), values);
}

// Returns the model that the last pass has written.
template <class D>
HWY_INLINE hn::Vec<D> load_start(D d, const Piece& tile, std::size_t i) {
  const auto drift = hn::LoadU(hn::Rebind<std::uint16_t, D>(), tile.drift + i);
  const auto bits = hn::ShiftLeft<16>(hn::PromoteTo(hn::RebindToUnsigned<D>(), drift));
  return hn::Add(hn::LoadU(d, tile.shared + i), hn::BitCast(d, bits));
}

double TakeChange(Piece tile, float weight, float decay, float weight_decay) {
  const auto take = [&](auto d, std::size_t i) HWY_ATTR {
    const auto start = load_start(d, tile, i);
    const auto decayed = scaled(d, weight_decay, start);
    const auto change = hn::Add(hn::Sub(hn::LoadU(d, tile.model + i), start), decayed);
    const auto residual = scaled(d, decay, hn::LoadU(d, tile.residual + i));
    hn::StoreU(hn::Add(residual, scaled(d, weight, change)), d, tile.residual + i);
    hn::StoreU(change, d, tile.model + i);
    return change;
  };
  return tree_reduce(
      tile.size,
      [&](auto d, std::size_t i) HWY_ATTR {
        const auto change = hn::PromoteTo(d, take(hn::Rebind<float, decltype(d)>(), i));
        return hn::Mul(change, change);
      },
      [&](std::size_t i) HWY_ATTR {
        const double change = hn::GetLane(take(hn::CappedTag<float, 1>(), i));
        return change * change;
      },
      [&](std::size_t i) HWY_ATTR {
        hwy::Prefetch(tile.model + tile.size + i);
        hwy::Prefetch(tile.drift + tile.size + i);
      });
}

// Removes the lead from the residual, and sets the model to a mix of its updated value and the residual.
void RestoreModel(Piece tile, const tacit_pass& pass) {
  const float factor = pass.factor, lead = pass.lead, share = pass.share, keep = pass.keep;
  for_each_vector(tile.size, [&](auto d, std::size_t i) HWY_ATTR {
    hwy::Prefetch(tile.residual + tile.size + i);
    const auto update = scaled(d, factor, hn::LoadU(d, tile.model + i));
    const auto residual = hn::Sub(hn::LoadU(d, tile.residual + i), scaled(d, lead, update));
    const auto kept = scaled(d, keep, hn::Add(update, load_start(d, tile, i)));
    hn::StoreU(hn::Add(kept, scaled(d, share, residual)), d, tile.model + i);
    hn::StoreU(residual, d, tile.residual + i);
  });
}

// Completes the mix with the shared model, and rounds the distance from that to the nearest even bfloat16.
void PullModel(Piece tile, float keep) {
  for_each_vector(tile.size, [&](auto d, std::size_t i) HWY_ATTR {
    const hn::RebindToUnsigned<decltype(d)> du;
    const hn::Rebind<std::uint16_t, decltype(d)> narrow;
    hwy::Prefetch(tile.shared + tile.size + i);
    const auto shared = hn::LoadU(d, tile.shared + i);
    const auto bits = hn::BitCast(du, hn::Sub(hn::LoadU(d, tile.model + i), scaled(d, keep, shared)));
    const auto is_odd = hn::And(hn::ShiftRight<16>(bits), hn::Set(du, 1));
    const auto drift = hn::ShiftRight<16>(hn::Add(bits, hn::Add(is_odd, hn::Set(du, 0x7FFF))));
    hn::StoreU(hn::TruncateTo(narrow, drift), narrow, tile.drift + i);
    hn::StoreU(hn::Add(shared, hn::BitCast(d, hn::ShiftLeft<16>(drift))), d, tile.model + i);
  });
}

}  // namespace tacit::kernels::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tacit::kernels {

HWY_EXPORT(TakeChange);
HWY_EXPORT(RestoreModel);
HWY_EXPORT(PullModel);

namespace {

// Calls body(offset, size, decay) for each run with one weight decay, among `size` elements from `first` on.
template <class Body>
void for_each_weight_decay(const tacit_pass& pass, std::size_t first, std::size_t size, const Body& body) {
  const std::span decays(pass.weight_decays, pass.weight_decay_count);
  if (decays.empty()) return body(0, size, tacit_weight_decay{0, 0, 1});
  auto next = std::ranges::upper_bound(decays, first, {}, &tacit_weight_decay::first);
  std::size_t done = 0;
  for (; next != decays.end() && next->first < first + size; ++next) {
    const std::size_t end = next->first - first;
    body(done, end - done, *std::prev(next));
    done = end;
  }
  body(done, size - done, *std::prev(next));
}

void add_terms(std::span<const tacit_sparse_term> terms, std::size_t first, Buffer sum) {
  for (const tacit_sparse_term& term : terms) add_blocks(term, first, sum);
}

void weight_rows(const Piece& tile, const tacit_pass& pass) {
  for (const auto& [tensor, first, rows, columns, share, others, own] :
       std::span(pass.matrices, pass.matrix_count)) {
    const std::size_t end = std::min(tile.first + tile.size, first + rows * columns);
    for (std::size_t begin = std::max(tile.first, first); begin < end;) {
      const std::size_t row = (begin - first) / columns;
      const std::size_t size = std::min(end, first + (row + 1) * columns) - begin;
      const float weight = std::sqrt(own[row] / (share * own[row] + (1 - share) * others[row]));
      if (weight > 0) weight_row(tile.slice(begin - tile.first, size), pass, weight);
      begin += size;
    }
  }
}

double send_tile(const tacit_pass& pass, const Piece& tile) {
  double squared_norm = 0;
  const auto take_run = [&](std::size_t offset, std::size_t size, const tacit_weight_decay& decay) {
    squared_norm += take_change(tile.slice(offset, size), pass, decay.fraction);
  };
  for_each_weight_decay(pass, tile.first, tile.size, take_run);
  take_samples(tile, pass);
  weight_rows(tile, pass);
  for (const tacit_sparse_term& term : std::span(pass.own, pass.own_count))
    encode_blocks(term, tile.first, {tile.residual, tile.size});
  complete_round(tile, pass);
  return squared_norm;
}

float multiple_of(const tacit_pass& pass) {
  return pass.factor * (1 + pass.lead);
}

}  // namespace

// All steps run on one tile before the next, so that only the first one waits for memory.
std::size_t tile_size(std::size_t group_size) {
  constexpr std::size_t preferred = 8192;
  const std::size_t block = group_size == 0 ? 1 : SparseFormat{group_size}.block_size();
  return std::max(block, preferred / block * block);
}

double take_change(const Piece& tile, const tacit_pass& pass, float weight_decay) {
  return HWY_DYNAMIC_DISPATCH(TakeChange)(tile, multiple_of(pass), pass.decay, weight_decay);
}

void take_samples(const Piece& tile, const tacit_pass& pass) {
  if (pass.sample_count == 0) return;
  const std::size_t stride = pass.sample_stride;
  const std::size_t end = std::min(pass.sample_count, (tile.first + tile.size + stride - 1) / stride);
  for (std::size_t k = (tile.first + stride - 1) / stride; k < end; ++k)
    pass.samples[k] = tile.model[k * stride - tile.first];
}

void weight_row(const Piece& row, const tacit_pass& pass, float weight) {
  const Buffer change{row.model, row.size};
  const Buffer residual{row.residual, row.size};
  ops::combine(residual, std::array{Term{1, residual}, Term{multiple_of(pass) * (weight - 1), change}});
  ops::combine(change, std::array{Term{weight, change}});
}

void complete_round(const Piece& tile, const tacit_pass& pass) {
  HWY_DYNAMIC_DISPATCH(RestoreModel)(tile, pass);
  add_terms({pass.own, pass.own_count}, tile.first, {tile.model, tile.size});
  update_shared(pass, tile.first, {tile.shared, tile.size});
  HWY_DYNAMIC_DISPATCH(PullModel)(tile, pass.keep);
}

void update_shared(const tacit_pass& pass, std::size_t first, Buffer shared) {
  const auto shrink = [&](std::size_t offset, std::size_t size, const tacit_weight_decay& decay) {
    const Buffer part{shared.data + offset, size};
    if (decay.factor != 1) ops::combine(part, std::array{Term{decay.factor, part}});
  };
  for_each_weight_decay(pass, first, shared.size, shrink);
  add_terms({pass.mean, pass.mean_count}, first, shared);
}

double send_piece(const tacit_pass& pass, const Piece& piece) {
  const std::size_t stride = tile_size(pass.own_count == 0 ? 0 : pass.own->group_size);
  double squared_norm = 0;
  for (std::size_t done = 0; done < piece.size; done += stride)
    squared_norm += send_tile(pass, piece.slice(done, std::min(stride, piece.size - done)));
  return squared_norm;
}

}  // namespace tacit::kernels
#endif
