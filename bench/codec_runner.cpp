#include "bench/codec_runner.h"

#include <fmt/format.h>
#include <sys/mman.h>

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <vector>

namespace tacit::bench {
namespace {

// The same vector is encoded repeatedly, so the residual must decay to stay bounded.
constexpr float residual_decay = 0.5F;

// Reserves space for a message and requests huge pages before it is first written.
void reserve_huge_pages(Bytes& message, std::size_t bytes) {
  constexpr std::uintptr_t page = 4096;
  message.reserve(bytes);
  const auto begin = reinterpret_cast<std::uintptr_t>(message.data());
  const std::uintptr_t first = (begin + page - 1) / page * page;
  const std::uintptr_t last = (begin + bytes) / page * page;
  if (first < last) madvise(reinterpret_cast<void*>(first), last - first, MADV_HUGEPAGE);
}

}  // namespace

CodecRunner::CodecRunner(const std::string& codec, ConstVec x, bool error_feedback) : x_(x) {
  Layout layout;
  layout.add("x", 1, x.size());
  const auto instance = codecs().make(codec);
  compressor_ = instance->make_compressor(layout);
  reserve_huge_pages(message_, instance->message_bytes(layout));
  if (error_feedback) residual_ = std::make_unique<HugePages>(x.size_bytes());
}

Vec CodecRunner::residual() const {
  return residual_ == nullptr ? Vec() : Vec(residual_->floats(), x_.size());
}

void CodecRunner::encode() {
  const StepKeys now{step_, Key(1).at(static_cast<std::uint64_t>(step_)), Key(2)};
  ++step_;
  compressor_->encode(0, now, {x_, residual(), residual_decay}, message_);
}

void CodecRunner::decode(ByteView message, Vec sum) const {
  compressor_->decode(message, 1, sum);
}

void CodecRunner::round_trip(Vec x) {
  encode();
  decode(message_, x);
}

std::string CodecRunner::check_residual() {
  std::vector<float> before(residual().begin(), residual().end()), decoded(x_.size());
  encode();
  decode(message_, decoded);
  for (std::size_t i = 0; i < x_.size(); ++i) {
    const float expected = x_[i] + residual_decay * before[i];
    if (std::abs(decoded[i] + residual()[i] - expected) <= 1e-5F * std::max(1.0F, std::abs(expected)))
      continue;
    return fmt::format("element {} is {:.7g}, but the message has {:.7g} and the residual {:.7g}", i,
                       expected, decoded[i], residual()[i]);
  }
  return "";
}

}  // namespace tacit::bench
