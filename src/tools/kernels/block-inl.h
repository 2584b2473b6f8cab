// Blocks of 16 floats held in SIMD registers, with full and partial loads and stores. Included once per SIMD
// target.
#if defined(TACIT_KERNELS_BLOCK_INL_H_) == defined(HWY_TARGET_TOGGLE)
#ifdef TACIT_KERNELS_BLOCK_INL_H_
#undef TACIT_KERNELS_BLOCK_INL_H_
#else
#define TACIT_KERNELS_BLOCK_INL_H_
#endif

#include <hwy/highway.h>

#include <algorithm>

HWY_BEFORE_NAMESPACE();
namespace tacit::kernels::HWY_NAMESPACE {
namespace hn = hwy::HWY_NAMESPACE;

inline constexpr std::size_t block_size = 16;
using Floats = hn::CappedTag<float, block_size>;
inline constexpr std::size_t lanes = hn::MaxLanes(Floats());
inline constexpr std::size_t vectors_per_block = block_size / lanes;

struct Block {
  hn::Vec<Floats> vec[vectors_per_block];
};

// Accesses all 16 elements of a block.
struct FullBlock {
  HWY_INLINE Block load(const float* from) const {
    Block block;
    for (std::size_t p = 0; p < vectors_per_block; ++p) block.vec[p] = hn::LoadU(Floats(), from + p * lanes);
    return block;
  }
  HWY_INLINE void store(const Block& block, float* to) const {
    for (std::size_t p = 0; p < vectors_per_block; ++p) hn::StoreU(block.vec[p], Floats(), to + p * lanes);
  }
  HWY_INLINE const Block& zero_padding(const Block& block) const { return block; }
};

// Accesses only the first `size` elements of a block. The others load as zero.
class PartialBlock {
 public:
  HWY_INLINE explicit PartialBlock(std::size_t size) : full_vectors_(size / lanes), rest_(size % lanes) {
    mask_ = hn::FirstN(Floats(), rest_);
  }

  HWY_INLINE Block load(const float* from) const {
    Block block;
    for (std::size_t p = 0; p < vectors_per_block; ++p) {
      block.vec[p] = p < full_vectors_ ? hn::LoadU(Floats(), from + p * lanes) : hn::Zero(Floats());
      if (p == full_vectors_ && rest_ > 0) block.vec[p] = load_rest(from + p * lanes);
    }
    return block;
  }

  HWY_INLINE void store(const Block& block, float* to) const {
    for (std::size_t p = 0; p < vectors_per_block; ++p) {
      if (p < full_vectors_) hn::StoreU(block.vec[p], Floats(), to + p * lanes);
      if (p == full_vectors_ && rest_ > 0) store_rest(block.vec[p], to + p * lanes);
    }
  }

  // Returns the block with out-of-range elements set to zero.
  HWY_INLINE Block zero_padding(Block block) const {
    for (std::size_t p = full_vectors_; p < vectors_per_block; ++p) {
      block.vec[p] = p == full_vectors_ ? hn::IfThenElseZero(mask_, block.vec[p]) : hn::Zero(Floats());
    }
    return block;
  }

 private:
  using Vector = hn::Vec<Floats>;
  // Targets without native masks emulate a masked load by reading past the end.
  static constexpr bool masked = (HWY_TARGET & (HWY_AVX2 | HWY_AVX3 | HWY_AVX3_DL)) != 0;

  HWY_INLINE Vector load_rest(const float* from) const {
    if constexpr (masked) return hn::MaskedLoad(mask_, Floats(), from);
    HWY_ALIGN float copy[lanes] = {};
    std::copy_n(from, rest_, copy);
    return hn::Load(Floats(), copy);
  }
  HWY_INLINE void store_rest(Vector v, float* to) const {
    if constexpr (masked) return hn::BlendedStore(v, mask_, Floats(), to);
    HWY_ALIGN float copy[lanes];
    hn::Store(v, Floats(), copy);
    std::copy_n(copy, rest_, to);
  }

  std::size_t full_vectors_, rest_;
  hn::Mask<Floats> mask_;
};

}  // namespace tacit::kernels::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#endif
