#include "algorithms/compression/codec.h"

#include <cmath>
#include <cstring>

#include "codec_cases.h"
#include "fuzz.h"

namespace tacit {
namespace {

// Returns `count` finite floats made by repeating `bytes`.
std::vector<float> finite_floats(ByteView bytes, std::size_t count) {
  std::vector<float> result(count);
  for (std::size_t i = 0; i < count && !bytes.empty(); ++i) {
    std::byte four[sizeof(float)];
    for (std::size_t b = 0; b < sizeof(four); ++b) four[b] = bytes[(i * sizeof(four) + b) % bytes.size()];
    std::memcpy(&result[i], four, sizeof(four));
    if (!std::isfinite(result[i])) result[i] = 1;
  }
  return result;
}

void check_round_trip(const CodecConfig& codec, Compressor& compressor, const std::vector<float>& v) {
  std::vector<float> residual(codec.needs_error_feedback ? v.size() : 0), sum(v.size());
  Bytes message;
  for (int pass = 0; pass < codec.num_passes; ++pass) {
    compressor.encode(pass, {}, {v, residual}, message);
    if (codec.is_summable) compressor.receive_pass(pass, message);
  }
  try {
    compressor.decode(message, 1, sum);
  } catch (const RuntimeError&) {
    fuzz_check(false, "an encoded message decodes");
  }
}

void check_decode(const Compressor& compressor, ByteView message, std::size_t count) {
  std::vector<float> sum(count, 0.5F);
  const std::vector<float> before = sum;
  try {
    compressor.decode(message, 1, sum);
  } catch (const RuntimeError&) {
    fuzz_check(sum == before, "a rejected message leaves the output unchanged");
    throw;
  }
}

}  // namespace
}  // namespace tacit

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  return fuzz(data, size, [](std::string_view text) {
    using namespace tacit;
    static const auto cases = [] {
      std::vector<std::pair<std::unique_ptr<CodecConfig>, std::vector<Layout>>> all;
      for (const std::string& spec : codec_cases()) all.emplace_back(codecs().make(spec), layout_cases(spec));
      return all;
    }();
    if (text.size() < 2) return;
    const ByteView bytes = std::as_bytes(std::span(text));
    const auto& [codec, layouts] = cases[std::to_integer<std::size_t>(bytes[0]) % cases.size()];
    const Layout& layout = layouts[std::to_integer<std::size_t>(bytes[1]) % layouts.size()];
    const auto compressor = codec->make_compressor(layout);
    check_round_trip(*codec, *compressor, finite_floats(bytes.subspan(2), layout.size()));
    check_decode(*compressor, bytes.subspan(2), layout.size());
  });
}
