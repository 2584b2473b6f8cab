// Applies a codec to one vector as a node would.
#pragma once

#include <memory>
#include <string>

#include "algorithms/compression/codec.h"
#include "bench/probe.h"

namespace tacit::bench {

class CodecRunner {
 public:
  // `codec` is a spec string.
  CodecRunner(const std::string& codec, ConstVec x, bool error_feedback = false);

  void encode();
  void decode(ByteView message, Vec sum) const;
  // Encodes the vector and decodes the message into `x`, as if it were the mean over all nodes.
  void round_trip(Vec x);

  [[nodiscard]] const Bytes& message() const { return message_; }
  // Checks that the next message plus the residual equals the input. Returns the mismatch or an empty string.
  [[nodiscard]] std::string check_residual();

 private:
  [[nodiscard]] Vec residual() const;

  ConstVec x_;
  std::unique_ptr<Compressor> compressor_;
  Bytes message_;
  std::unique_ptr<HugePages> residual_;
  long step_ = 0;
};

}  // namespace tacit::bench
