// Edge-case inputs for sparsifying codecs.
#pragma once

#include <algorithm>
#include <cmath>
#include <limits>
#include <string>
#include <vector>

#include "algorithms/compression/codec.h"
#include "base/key.h"

namespace tacit::test {

inline std::vector<float> normals(std::size_t size, std::uint64_t seed = 1) {
  std::vector<float> v(size);
  for (std::size_t i = 0; i < size; ++i) v[i] = static_cast<float>(Key{seed}.normal(i));
  return v;
}

struct EdgeCase {
  std::string name;
  std::vector<float> v;
};

// All vectors have `size` elements. The last ones contain non-finite values.
inline std::vector<EdgeCase> edge_case_vectors(std::size_t size) {
  constexpr float infinity = std::numeric_limits<float>::infinity();
  const auto generate = [&](auto number) {
    std::vector<float> v(size);
    for (std::size_t i = 0; i < size; ++i) v[i] = number(i);
    return v;
  };
  const Key key{9};
  const auto sample_from = [&](std::vector<float> numbers) {
    return generate([&key, numbers](std::size_t i) { return numbers[key.below(numbers.size(), i)]; });
  };
  return {
      {"normal", normals(size)},
      {"zero", std::vector<float>(size)},
      {"zeros of both signs", sample_from({0.0f, -0.0f})},
      {"equal", std::vector<float>(size, -0.1f)},
      {"ties", sample_from({1, -1, 2, -2, 0, 3})},
      {"mostly zero",
       generate([&](std::size_t i) { return key.below(500, i) == 0 ? 1.0f + float(i) : -0.0f; })},
      {"denormal", generate([&](std::size_t i) { return 1e-40f * float(key.normal(i)); })},
      {"wide dynamic range", generate([&](std::size_t i) { return float(std::exp(20 * key.normal(i))); })},
      {"ascending", generate([](std::size_t i) { return float(i) + 1; })},
      {"descending", generate([&](std::size_t i) { return float(size - i); })},
      {"large at sampled positions",
       generate([](std::size_t i) { return i % 256 < 16 ? 1.0f + float(i) : 0.1f; })},
      {"small at sampled positions",
       generate([](std::size_t i) { return i % 256 < 16 ? 0.1f : 1.0f + float(i); })},
      {"largest", sample_from({3.4e38f, -3.4e38f, 3.3e38f})},
      {"some infinities", sample_from({infinity, -infinity, 1, 2, 3, 4, 5, 6})},
      {"some NaNs", sample_from({std::nanf("1"), -std::nanf("2"), infinity, 1, -2, 3, -0.0f})},
      {"all NaN", std::vector<float>(size, std::nanf(""))},
  };
}

inline Layout layout_of(std::size_t size) {
  Layout layout;
  layout.add("x", 1, size);
  return layout;
}

}  // namespace tacit::test
