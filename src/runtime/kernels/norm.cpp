#include "kernels/norm.h"

#include <algorithm>
#include <cstring>

namespace tacit::kernels {
namespace {

// Memory is the limit, so the vectors of the baseline instruction set suffice.
using Quad = float __attribute__((vector_size(16)));

Quad squares(const float* values) {
  Quad quad;
  std::memcpy(&quad, values, sizeof quad);
  return quad * quad;
}

}  // namespace

// A single core reads several distant parts of a vector faster than it reads one.
double approximate_squared_norm(std::span<const float> values) {
  constexpr std::size_t parts = 4, line = 16, ahead = 512, block = 32 * line;
  const std::size_t part_size = values.size() / (parts * line) * line;
  double total = 0;
  for (std::size_t first = 0; first < part_size; first += block) {
    Quad sum{};
    for (std::size_t i = first; i < std::min(first + block, part_size); i += line) {
      for (std::size_t part = 0; part < parts; ++part) {
        const float* const x = &values[part * part_size + i];
        if (i + ahead < part_size) __builtin_prefetch(x + ahead, 0, 2);
        sum += (squares(x) + squares(x + 4)) + (squares(x + 8) + squares(x + 12));
      }
    }
    total += (sum[0] + sum[1]) + (sum[2] + sum[3]);
  }
  for (const float x : values.subspan(parts * part_size)) total += x * x;
  return total;
}

}  // namespace tacit::kernels
