// Sparse messages: ascending uint32 indices followed by float32 values.
#pragma once

#include "codec/wire.h"
#include "math/select.h"

namespace tacit::codec {

// Returns floor(density * size), but at least 1 if size is positive.
std::size_t share_of(double density, std::size_t size);

// Returns |Phi^-1(density / 2)|, the magnitude that a standard normal exceeds with probability `density`.
double normal_bound(double density);
// Returns the fraction of a Gaussian vector's squared norm that top-k preserves at this density.
double length_of_largest(double density);

// Throws Error if the vector is too long for uint32 indices.
void check_places(std::string_view codec, const Layout& layout);

// Long vectors are processed in cache-sized blocks of this many elements.
inline constexpr std::size_t piece = 8192;

// Returns the vector to encode. With error feedback this is the residual, to which the input must already
// have been added.
inline ConstVec said(const Source& v) {
  return v.memory.empty() ? v.fresh : v.memory;
}

// Zeroes the selected elements of the residual, if there is one.
void clear(const kernels::Picks& picks, Vec memory);

// Keeps the entries above `cutoff` and its first ties. Dropped entries are restored to the residual, if there
// is one, in which all selected elements must be zero.
void keep_largest(kernels::Picks& picks, kernels::Rank rank, Vec memory);

inline constexpr std::size_t bytes_of_entry = 8;

void write_entries(const kernels::Picks& picks, std::byte* out);
// Validates all entries, then computes sum += weight * entries.
void add_entries(std::string_view codec, ByteView entries, float weight, Vec sum);

}  // namespace tacit::codec
