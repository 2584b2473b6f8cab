// Checks that tacit and a baseline encode a vector to equivalent messages.
#pragma once

#include <string>

#include "algorithms/compression/codec.h"

namespace tacit::bench {

enum class MatchKind : unsigned char {
  bits,    // identical bytes
  floats,  // floats within 1e-5
  scale,   // one float within 1e-5, then identical bytes
  levels,  // buckets of a norm and 512 codes; each code is an unbiased rounding to an adjacent level
};

// Describes the first mismatch between two encodings of `x`. Returns an empty string if they match.
std::string find_mismatch(MatchKind kind, ByteView actual, ByteView baseline, ConstVec x);

}  // namespace tacit::bench
