// Sparse messages: ascending uint32 indices followed by float32 values.
#pragma once

#include "algorithms/compression/encoding.h"
#include "kernels/select.h"

namespace tacit::codec {

// Returns floor(density * size), but at least 1 if size is positive.
std::size_t count_for_density(double density, std::size_t size);

// Returns |Phi^-1(density / 2)|, the magnitude that a standard normal exceeds with probability `density`.
double normal_threshold(double density);
// Returns the fraction of a Gaussian vector's squared norm that top-k preserves at this density.
double topk_energy_fraction(double density);

// Throws RuntimeError if the vector is too long for uint32 indices.
void check_index_range(std::string_view codec, const Layout& layout);

// Long vectors are processed in cache-sized blocks of this many elements.
inline constexpr std::size_t sparse_block_size = 8192;

// Zeroes the selected elements of the residual, if there is one.
void clear_selected(const kernels::Selection& selection, Vec residual);

// Keeps the entries above `cutoff` and its first ties. Dropped entries are restored to the residual, if there
// is one, in which all selected elements must be zero.
void keep_largest(kernels::Selection& selection, kernels::Cutoff cutoff, Vec residual);

inline constexpr std::size_t entry_bytes = 8;

void write_entries(const kernels::Selection& selection, std::byte* out);
// Validates all entries, then computes sum += weight * entries.
void add_entries(std::string_view codec, ByteView entries, float weight, Vec sum);

}  // namespace tacit::codec
