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

// These loops run in order on one tile, and together prefetch the following one. Between them, `model` holds
// intermediate results.
HWY_BEFORE_NAMESPACE();
namespace tacit::kernels::HWY_NAMESPACE {

template <class D>
HWY_INLINE hn::Vec<D> scaled(D d, float weight, hn::Vec<D> values) {
  return hn::Mul(hn::Set(d, weight), values);
}

// Returns the model that the last pass has written.
template <class D>
HWY_INLINE hn::Vec<D> load_start(D d, const tacit_piece& tile, std::size_t i) {
  const auto drift = hn::LoadU(hn::Rebind<std::uint16_t, D>(), tile.drift + i);
  const auto bits = hn::ShiftLeft<16>(hn::PromoteTo(hn::RebindToUnsigned<D>(), drift));
  return hn::Add(hn::LoadU(d, tile.shared + i), hn::BitCast(d, bits));
}

// Replaces the model with its change, apart from weight decay, and returns the squared norm of that. The
// residual receives a multiple of the change.
double TakeChange(tacit_piece tile, float weight, float decay, float weight_decay) {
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
void RestoreModel(tacit_piece tile, const tacit_pass& pass) {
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
void PullModel(tacit_piece tile, float keep) {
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

// Stops at the first element that differs from the shared model, and returns its index.
std::size_t AddDrift(tacit_piece piece) {
  std::size_t done = 0;
  const auto advance = [&](auto d) HWY_ATTR {
    const hn::RebindToUnsigned<decltype(d)> du;
    for (; done + hn::Lanes(d) <= piece.size; done += hn::Lanes(d)) {
      const auto model = hn::BitCast(du, hn::LoadU(d, piece.model + done));
      if (!hn::AllTrue(du, hn::Eq(model, hn::BitCast(du, hn::LoadU(d, piece.shared + done))))) return;
      hn::StoreU(load_start(d, piece, done), d, piece.model + done);
    }
  };
  advance(hn::ScalableTag<float>());
  advance(hn::CappedTag<float, 1>());
  return done;
}

}  // namespace tacit::kernels::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tacit::kernels {

HWY_EXPORT(TakeChange);
HWY_EXPORT(RestoreModel);
HWY_EXPORT(PullModel);
HWY_EXPORT(AddDrift);

namespace {

// All steps run on one tile before the next, so that only the first one waits for memory.
constexpr std::size_t tile_size = 8192;

tacit_piece slice(const tacit_piece& piece, std::size_t offset, std::size_t size) {
  return {piece.first + offset, size, piece.model + offset, piece.shared + offset, piece.residual + offset,
          piece.drift + offset};
}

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

// Weights the rows of the change, also in the `multiple` of it that the residual contains.
void weight_rows(std::span<const tacit_rows> matrices, const tacit_piece& tile, float multiple) {
  for (const auto& [tensor, first, rows, columns, share, others, own] : matrices) {
    const std::size_t end = std::min(tile.first + tile.size, first + rows * columns);
    for (std::size_t begin = std::max(tile.first, first); begin < end;) {
      const std::size_t row = (begin - first) / columns;
      const std::size_t size = std::min(end, first + (row + 1) * columns) - begin;
      const Buffer change{tile.model + (begin - tile.first), size};
      const Buffer residual{tile.residual + (begin - tile.first), size};
      const float weight = std::sqrt(own[row] / (share * own[row] + (1 - share) * others[row]));
      if (weight > 0) {
        ops::combine(residual, std::array{Term{1, residual}, Term{multiple * (weight - 1), change}});
        ops::combine(change, std::array{Term{weight, change}});
      }
      begin += size;
    }
  }
}

void take_samples(const tacit_pass& pass, const tacit_piece& tile) {
  if (pass.sample_count == 0) return;
  const std::size_t stride = pass.sample_stride;
  const std::size_t end = std::min(pass.sample_count, (tile.first + tile.size + stride - 1) / stride);
  for (std::size_t k = (tile.first + stride - 1) / stride; k < end; ++k)
    pass.samples[k] = tile.model[k * stride - tile.first];
}

double send_tile(const tacit_pass& pass, const tacit_piece& tile) {
  const std::span own(pass.own, pass.own_count);
  const float multiple = pass.factor * (1 + pass.lead);
  double squared_norm = 0;
  const auto take_change = [&](std::size_t offset, std::size_t size, const tacit_weight_decay& decay) {
    squared_norm +=
        HWY_DYNAMIC_DISPATCH(TakeChange)(slice(tile, offset, size), multiple, pass.decay, decay.fraction);
  };
  for_each_weight_decay(pass, tile.first, tile.size, take_change);
  take_samples(pass, tile);
  weight_rows({pass.matrices, pass.matrix_count}, tile, multiple);
  for (const tacit_sparse_term& term : own) encode_blocks(term, tile.first, {tile.residual, tile.size});
  HWY_DYNAMIC_DISPATCH(RestoreModel)(tile, pass);
  add_terms(own, tile.first, {tile.model, tile.size});
  update_shared(pass, tile.first, {tile.shared, tile.size});
  HWY_DYNAMIC_DISPATCH(PullModel)(tile, pass.keep);
  return squared_norm;
}

}  // namespace

void update_shared(const tacit_pass& pass, std::size_t first, Buffer shared) {
  const auto shrink = [&](std::size_t offset, std::size_t size, const tacit_weight_decay& decay) {
    const Buffer part{shared.data + offset, size};
    if (decay.factor != 1) ops::combine(part, std::array{Term{decay.factor, part}});
  };
  for_each_weight_decay(pass, first, shared.size, shrink);
  add_terms({pass.mean, pass.mean_count}, first, shared);
}

bool add_drift(const tacit_piece& piece) {
  const std::size_t done = HWY_DYNAMIC_DISPATCH(AddDrift)(piece);
  if (done < piece.size) std::copy_n(piece.shared, done, piece.model);
  return done == piece.size;
}

double send_piece(const tacit_pass& pass, const tacit_piece& piece) {
  const std::size_t block = pass.own_count == 0 ? 1 : SparseFormat{pass.own->group_size}.block_size();
  const std::size_t stride = std::max(block, tile_size / block * block);
  double squared_norm = 0;
  for (std::size_t done = 0; done < piece.size; done += stride)
    squared_norm += send_tile(pass, slice(piece, done, std::min(stride, piece.size - done)));
  return squared_norm;
}

}  // namespace tacit::kernels
#endif
