// Applies a codec to one vector as a node would.
#pragma once

#include <memory>
#include <string>

#include "bench/probe.h"
#include "codec/codec.h"

namespace tacit::bench {

class Speaker {
 public:
  // `codec` is a spec string.
  Speaker(const std::string& codec, ConstVec x, bool remembers = false);

  void write();
  void read(ByteView message, Vec sum) const;
  // Encodes the vector and decodes the message into `x`, as if it were the mean over all nodes.
  void exchange(Vec x);

  [[nodiscard]] const Bytes& message() const { return message_; }
  // Checks that the next message plus the residual equals the input. Returns the mismatch or an empty string.
  [[nodiscard]] std::string lost();

 private:
  [[nodiscard]] Vec memory() const;

  ConstVec x_;
  std::unique_ptr<Coder> coder_;
  Bytes message_;
  std::unique_ptr<Pages> memory_;
  long step_ = 0;
};

}  // namespace tacit::bench
