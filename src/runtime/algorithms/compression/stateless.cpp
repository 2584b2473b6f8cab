#include "algorithms/compression/stateless.h"

#include <algorithm>

#include "algorithms/compression/encoding.h"
#include "base/text.h"

namespace tacit::codec {
namespace {

class StatelessCompressor final : public Compressor {
 public:
  StatelessCompressor(std::string name, std::shared_ptr<const extension::StatelessCodec> definition)
      : name_(std::move(name)), definition_(std::move(definition)) {}

  // Throws RuntimeError unless the engine can send a message of this size. Slices of a small model may be
  // empty.
  [[nodiscard]] std::size_t bytes(std::size_t elements) const {
    if (elements == 0) return 0;
    const std::size_t size = call_extension(name_, [&] { return definition_->message_bytes(elements); });
    if (size > 0 && size <= max_message_bytes(elements)) return size;
    fail("{}: a message for {} elements must have from 1 to {} bytes, got {}", name_, elements,
         max_message_bytes(elements), size);
  }

  void encode(int /*pass*/, const StepKeys& keys, const CodecInput& v, Bytes& out) override {
    assert(v.residual.empty() || v.residual.size() == v.input.size());
    out.resize(bytes(v.input.size()));
    if (out.empty()) return;
    call_extension(name_, [&] {
      if (v.residual.empty()) return definition_->encode(v.input, keys.local.state(), out);
      definition_->encode_with_feedback(v.input, {v.residual, v.decay}, keys.local.state(), out);
    });
  }

  void decode(ByteView message, float weight, Vec sum) const override {
    expect_bytes(name_, message, bytes(sum.size()));
    if (!message.empty()) call_extension(name_, [&] { definition_->decode(message, weight, sum); });
  }

 private:
  const std::string name_;
  const std::shared_ptr<const extension::StatelessCodec> definition_;
};

// Sends a Gaussian vector through a user's codec. Throws RuntimeError for the mistakes that would corrupt
// training silently.
class CodecTest {
 public:
  CodecTest(std::string name, const CodecConfig& codec, std::size_t size)
      : name_(std::move(name)), values_(size), decoded_(size) {
    Layout layout;
    layout.add("test", 1, size);
    compressor_ = codec.make_compressor(layout);
    for (std::size_t i = 0; i < size; ++i) values_[i] = static_cast<float>(sum_of_uniforms(i));
    message_ = encode(std::byte{0});
    compressor_->decode(message_, 1, decoded_);
    if (!std::ranges::all_of(decoded_, [](float value) { return std::isfinite(value); }))
      reject("decode() has returned values that are not finite");
    check_accumulation();
    std::vector<float> again(size);
    compressor_->decode(encode(std::byte{0xff}), 1, again);
    if (again != decoded_)
      reject(
          "equal inputs have given different results. encode() must write all of the message, and take "
          "randomness only from its seed");
  }

  // Returns the fraction of the squared norm that a message preserves, which is negative for a large error.
  [[nodiscard]] double contraction() const {
    double error = 0, norm = 0;
    for (std::size_t i = 0; i < values_.size(); ++i) {
      error += std::pow(values_[i] - decoded_[i], 2);
      norm += std::pow(values_[i], 2);
    }
    return 1 - error / norm;
  }
  [[nodiscard]] std::uint64_t fingerprint() const {
    return fnv1a({reinterpret_cast<const char*>(decoded_.data()), decoded_.size() * sizeof(float)}) +
           message_.size();
  }

 private:
  // Nearly Gaussian, and unlike Key::normal equal on all platforms.
  static double sum_of_uniforms(std::size_t index) {
    const Key key = Key(0).at(index);
    return key.uniform(0) + key.uniform(1) + key.uniform(2) + key.uniform(3) - 2;
  }

  [[noreturn]] void reject(const char* problem) const {
    fail("{}: in a test with {} elements, {}", name_, values_.size(), problem);
  }

  // A message's buffer holds an earlier one, for which `filler` stands.
  Bytes encode(std::byte filler) {
    Bytes message(max_message_bytes(values_.size()), filler);
    compressor_->encode(0, {}, {values_}, message);
    return message;
  }

  void check_accumulation() const {
    constexpr float weight = -0.5F, tolerance = 1e-4F;
    std::vector<float> sum = values_;
    compressor_->decode(message_, weight, sum);
    for (std::size_t i = 0; i < sum.size(); ++i) {
      if (!(std::abs(sum[i] - values_[i] - weight * decoded_[i]) <= tolerance * (1 + std::abs(decoded_[i]))))
        reject("decode() has not added `weight` times the decoded values to `sum`");
    }
  }

  const std::string name_;
  std::unique_ptr<Compressor> compressor_;
  std::vector<float> values_, decoded_;
  Bytes message_;
};

}  // namespace

std::unique_ptr<CodecConfig> stateless_codec(
    Args& args, const std::shared_ptr<const extension::StatelessCodec>& definition) {
  const std::string& name = args.owner();
  const bool is_biased = call_extension(name, [&] { return definition->is_biased(); });
  auto codec = is_biased ? biased_codec(args) : std::make_unique<CodecConfig>();
  codec->make_compressor = [=](const Layout&) {
    return std::make_unique<StatelessCompressor>(name, definition);
  };
  codec->message_bytes = [=](const Layout& layout) {
    return StatelessCompressor(name, definition).bytes(layout.size());
  };
  return codec;
}

std::unique_ptr<CodecConfig> make_extension_codec(Args& args) {
  constexpr std::size_t test_size = 10'007;  // a prime, so that it ends with a partial block
  auto codec = stateless_codec(args, make_extension(args, &extension::Factory::codec, "codec"));
  if (args.is_introspecting()) return codec;
  const CodecTest test(args.owner(), *codec, test_size);
  const double contraction = test.contraction();
  if (codec->needs_error_feedback && contraction <= 0) {
    fail(
        "{}: its error is as large as its input, so error feedback would diverge. If the codec is unbiased, "
        "return false from is_biased()",
        args.owner());
  }
  codec->contraction = [contraction](const Layout&) { return std::max(0.0, contraction); };
  codec->fingerprint = test.fingerprint() | 1U;
  codec->encode_cost = {.vector_copies = 1.5};  // as for int8
  codec->decode_cost = {.vector_copies = 0.8};
  return codec;
}

}  // namespace tacit::codec
