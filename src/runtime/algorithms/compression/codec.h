// Vector compression. A Codec holds the configuration; a Compressor holds the state of one node and channel.
#pragma once

#include <cstddef>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "base/archive.h"
#include "base/key.h"
#include "base/registry.h"
#include "kernels/buffer.h"
#include "kernels/dtype.h"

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
  // Decodes a message of the last pass: sum += weight * decoded. If the message is malformed, throws Error
  // without reading out of bounds or modifying `sum`.
  virtual void decode(ByteView message, float weight, Vec sum) const = 0;
  virtual void serialize(Archive& /*archive*/) {}
};

class Codec {
 public:
  virtual ~Codec() = default;
  [[nodiscard]] virtual std::unique_ptr<Compressor> make_compressor(const Layout& layout) const = 0;
  // Returns the encoded size in bytes, summed over all passes. For a variable size, returns the steady-state
  // value.
  [[nodiscard]] virtual std::size_t message_bytes(const Layout& layout) const = 0;
  [[nodiscard]] virtual bool has_variable_size() const { return false; }
  // Returns the transfer dtype if the codec is an element-wise cast, in which case the buffer is passed to
  // the backend directly.
  [[nodiscard]] virtual std::optional<DType> element_type() const { return std::nullopt; }
  // Returns how many gradient elements may be sent while the rest are still being computed, or 0 to send all
  // at once.
  [[nodiscard]] virtual std::size_t bucket_elements() const { return 0; }
  // Returns the number of dependent exchanges per round (two for a low-rank codec).
  [[nodiscard]] virtual int num_passes() const { return 1; }
  // Returns whether messages are float arrays that can be averaged without decoding.
  [[nodiscard]] virtual bool is_summable() const { return false; }
  // Returns whether the compression error must be kept and sent later.
  [[nodiscard]] virtual bool needs_error_feedback() const { return false; }
  // Returns the factor applied to the residual in each round.
  [[nodiscard]] virtual double error_decay() const { return 1; }
  // Estimates the fraction of the squared norm that a message preserves for Gaussian input, or 0 if the error
  // can exceed the input. This bounds the consensus step size of gossip.
  [[nodiscard]] virtual double contraction(const Layout& /*layout*/) const { return 1; }
  // Returns whether `decode` yields a correction to the encoded vector instead of a replacement. Such a codec
  // applies only to gradients.
  [[nodiscard]] virtual bool decodes_correction() const { return false; }
};

// Base class of biased codecs, which need error feedback.
class BiasedCodec : public Codec {
 public:
  bool needs_error_feedback() const override { return true; }
  double error_decay() const final { return error_decay_; }

 protected:
  void parse_error_decay(Args& args, double default_value = 1) {
    error_decay_ =
        args.number("error_decay", default_value,
                    "Factor applied to the error-feedback residual in each round", positive_fraction());
  }

 private:
  double error_decay_ = 1;
};

const Registry<Codec>& codecs();

}  // namespace tacit
