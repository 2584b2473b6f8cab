// Vector compression. A CodecConfig holds the configuration; a Compressor holds the state of one node and
// channel.
#pragma once

#include <algorithm>
#include <cstddef>
#include <functional>
#include <limits>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "algorithms/compression/two_means.h"
#include "base/archive.h"
#include "base/key.h"
#include "base/registry.h"
#include "kernels/buffer.h"
#include "kernels/dtype.h"
#include "kernels/sparse_blocks.h"

namespace tacit {

using Bytes = std::vector<std::byte>;
using ByteView = std::span<const std::byte>;

// The random streams available to a compressor in one step.
struct StepKeys {
  long step = 0;
  Key local{0};   // differs between nodes
  Key shared{0};  // identical on all nodes
};

// The vector to encode: input + decay * residual, or just `input` without error feedback. The residual is the
// accumulated compression error of earlier messages.
struct CodecInput {
  ConstVec input;
  Vec residual = {};
  float decay = 1;
};

// Returns an upper bound on the message size of any codec: an index and a value for every element.
constexpr std::size_t max_message_bytes(std::size_t elements) {
  return 8 * elements + 1024;
}

class Compressor {
 public:
  virtual ~Compressor() = default;
  // Encodes `v` into `out`. With error feedback, sets the residual to v minus the decoded message. A later
  // pass sees `v` as the previous pass left it.
  virtual void encode(int pass, const StepKeys& keys, const CodecInput& v, Bytes& out) = 0;
  // Receives the average of all nodes' messages for a pass, before the next pass is encoded.
  virtual void receive_pass(int /*pass*/, ByteView /*mean*/) {}
  // Decodes a message of the last pass: sum += weight * decoded. If the message is malformed, throws
  // RuntimeError without reading out of bounds or modifying `sum`.
  virtual void decode(ByteView message, float weight, Vec sum) const = 0;
  virtual void serialize(Archive& /*archive*/) {}
};

// The approximate CPU time of encoding or decoding one message, which the simulator charges. It is measured
// on one core with a vector of 64 MiB, and expressed in memory copies so that it carries over between
// machines.
struct CodecCost {
  double vector_copies = 0;   // of the float32 vector
  double message_copies = 0;  // of the encoded message
  // Limits the total, because scattered accesses stop getting slower once they touch every cache line.
  double max_vector_copies = std::numeric_limits<float>::max();

  // Returns the size of a single copy that takes as long.
  [[nodiscard]] double copied_bytes(double elements, double message_bytes = 0) const {
    const double vector_bytes = elements * sizeof(float);
    return std::min(vector_copies * vector_bytes + message_copies * message_bytes,
                    max_vector_copies * vector_bytes);
  }
};

struct CodecConfig {
  std::function<std::unique_ptr<Compressor>(const Layout&)> make_compressor;
  // Returns the encoded size in bytes, summed over all passes. For a variable size, returns the steady-state
  // value.
  std::function<std::size_t(const Layout&)> message_bytes;
  std::optional<kernels::SparseFormat> sparse_format;  // set for `sparse`; see sparse_codec.h
  std::optional<codec::TwoMeans> two_means;            // set for `two_means` over the whole model
  // Estimates the fraction of the squared norm that a message preserves for Gaussian input, or 0 if the error
  // can exceed the input. This bounds the consensus step size of gossip.
  std::function<double(const Layout&)> contraction = [](const Layout&) { return 1.0; };
  CodecCost encode_cost;  // per pass, including error feedback
  CodecCost decode_cost;

  // The transfer dtype of an element-wise cast, for which the buffer is passed to the backend directly.
  std::optional<DType> element_type;
  // How many gradient elements may be sent while the rest are still being computed, or 0 to send all at once.
  std::size_t bucket_elements = 0;
  int num_passes = 1;  // dependent exchanges per round (two for a low-rank codec)
  bool has_variable_size = false;
  bool is_summable = false;  // whether messages are float arrays that can be averaged without decoding
  bool needs_error_feedback = false;  // whether the compression error must be kept and sent later
  double error_decay = 1;             // the factor applied to the residual in each round
  // Whether `decode` yields a correction to the encoded vector instead of a replacement. Such a codec applies
  // only to gradients.
  bool decodes_correction = false;
  // If a user has defined it, a hash of its results on a test vector, which the nodes compare. Otherwise 0.
  std::uint64_t fingerprint = 0;
};

const Registry<CodecConfig>& codecs();

}  // namespace tacit
