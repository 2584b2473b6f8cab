#include <algorithm>
#include <cstring>

#include "algorithms/compression/encoding.h"
#include "kernels/low_rank.h"

namespace tacit::codec {
namespace {

struct PowerSgdSettings {
  std::size_t rank;
  double min_compression;
};

// The location of a tensor in the vector and in the two messages. Tensors with rank 0 are sent uncompressed.
struct TensorPlan {
  kernels::LowRankShape size;
  std::size_t offset;  // in the vector
  std::size_t left;    // offset in the first message
  std::size_t right;   // offset in the second message, of the right factor or the uncompressed tensor

  [[nodiscard]] bool factored() const { return size.rank > 0; }
  [[nodiscard]] std::size_t right_size() const { return (factored() ? size.rank : size.rows) * size.cols; }
};

struct Plan {
  std::vector<TensorPlan> entries;
  std::size_t left = 0, right = 0;  // sizes of the two messages in floats
  std::size_t factors = 0;          // floats of right factors, which come first in the second message
};

std::size_t choose_rank(const TensorInfo& tensor, const PowerSgdSettings& settings) {
  const std::size_t rank = std::min({settings.rank, tensor.rows, tensor.cols});
  const auto factor_size = static_cast<double>(rank * (tensor.rows + tensor.cols));
  const bool worthwhile = static_cast<double>(tensor.size()) >= settings.min_compression * factor_size;
  return tensor.rows > 1 && tensor.cols > 1 && worthwhile ? rank : 0;
}

Plan make_plan(const Layout& layout, const PowerSgdSettings& settings) {
  Plan plan;
  std::size_t uncompressed = 0;
  for (const TensorInfo& tensor : layout.tensors) {
    const kernels::LowRankShape size{tensor.rows, tensor.cols, choose_rank(tensor, settings)};
    std::size_t& right = size.rank > 0 ? plan.factors : uncompressed;
    const TensorPlan entry{size, tensor.offset, plan.left, right};
    plan.left += size.rank * size.rows;
    right += entry.right_size();
    plan.entries.push_back(entry);
  }
  for (TensorPlan& entry : plan.entries) {
    if (!entry.factored()) entry.right += plan.factors;
  }
  plan.right = plan.factors + uncompressed;
  return plan;
}

// PowerSGD (Vogels, Karimireddy, Jaggi 2019): one distributed step of subspace iteration per round.
class PowerSgdCompressor final : public Compressor {
 public:
  explicit PowerSgdCompressor(Plan plan)
      : plan_(std::move(plan)),
        left_(plan_.left),
        right_(plan_.right),
        warm_start_(plan_.factors),
        decoded_(plan_.right) {
    for (std::size_t k = 0; k < plan_.entries.size(); ++k) {
      init_right_factor(plan_.entries[k], Key{0}.at(k).at(Purpose::codec));
    }
  }

  void encode(int pass, const StepKeys& /*now*/, const CodecInput& v, Bytes& out) override {
    if (pass == 0) return encode_left(accumulate_input(v, 0, v.input.size()), out);
    encode_right(v.residual.empty() ? v.input : ConstVec(v.residual), out);
    if (!v.residual.empty()) add(right_, -1, v.residual);
  }

  void receive_pass(int pass, ByteView mean) override {
    read_floats(mean, pass == 0 ? left_ : right_);
    for (const TensorPlan& entry : plan_.entries) {
      if (pass == 0) {
        kernels::orthonormalize(left_.data() + entry.left, entry.size.rows, entry.size.rank);
      } else if (entry.factored()) {
        update_warm_start(entry);
      }
    }
  }

  void decode(ByteView message, float weight, Vec sum) const override {
    read_floats(message, decoded_);
    add(decoded_, weight, sum);
  }

  void serialize(Archive& archive) override { archive.buffer("right_factor", warm_start_); }

 private:
  // Initializes the right factor. Sample i of the key becomes element i in row-major order.
  void init_right_factor(const TensorPlan& entry, Key key) {
    const auto [rows, cols, rank] = entry.size;
    for (std::size_t i = 0; i < rank * cols; ++i) {
      warm_start_[entry.right + i % rank * cols + i / rank] = static_cast<float>(key.normal(i));
    }
  }

  void encode_left(ConstVec v, Bytes& out) {
    for (const TensorPlan& entry : plan_.entries) {
      if (!entry.factored()) continue;
      kernels::project_left(entry.size, v.data() + entry.offset, warm_start_.data() + entry.right,
                            left_.data() + entry.left);
    }
    write_floats(left_, out);
  }

  void encode_right(ConstVec v, Bytes& out) {
    for (const TensorPlan& entry : plan_.entries) {
      const float* from = v.data() + entry.offset;
      float* right = right_.data() + entry.right;
      if (entry.factored()) {
        kernels::project_right(entry.size, from, left_.data() + entry.left, right);
      } else {
        std::copy_n(from, entry.right_size(), right);
      }
    }
    write_floats(right_, out);
  }

  // sum += weight * left * right^T, or weight * right for an uncompressed tensor
  void add(std::vector<float>& right, float weight, Vec sum) const {
    for (const TensorPlan& entry : plan_.entries) {
      float* to = sum.data() + entry.offset;
      const Buffer values{right.data() + entry.right, entry.right_size()};
      if (entry.factored()) {
        kernels::add_product({entry.size, left_.data() + entry.left, values.data}, weight, to);
      } else {
        const Term terms[] = {{1, {to, values.size}}, {weight, values}};
        kernels::combine(to, values.size, terms);
      }
    }
  }

  // Warm-starts the next round from the averaged right factor. A zero column would stay zero forever, so it
  // keeps its previous value.
  void update_warm_start(const TensorPlan& entry) {
    const std::size_t cols = entry.size.cols;
    for (std::size_t c = 0; c < entry.size.rank; ++c) {
      const std::size_t at = entry.right + c * cols;
      if (kernels::dot(&right_[at], &right_[at], cols) == 0) continue;
      std::copy_n(&right_[at], cols, &warm_start_[at]);
    }
  }

  static void write_floats(const std::vector<float>& values, Bytes& out) {
    out.resize(values.size() * sizeof(float));
    if (!values.empty()) std::memcpy(out.data(), values.data(), out.size());
  }

  static void read_floats(ByteView message, std::vector<float>& into) {
    expect_bytes("powersgd", message, into.size() * sizeof(float));
    if (!into.empty()) std::memcpy(into.data(), message.data(), message.size());
  }

  Plan plan_;
  std::vector<float> left_;             // orthonormal after the first pass
  std::vector<float> right_;            // local, then averaged
  std::vector<float> warm_start_;       // the right factor from which the next left factor is computed
  mutable std::vector<float> decoded_;  // scratch copy of a message
};

class PowerSgd final : public BiasedCodec {
 public:
  explicit PowerSgd(Args& args) {
    settings_.rank = args.integer("rank", 2, "Rank of the approximation", at_least(1));
    settings_.min_compression = args.number(
        "min_compression", 2,
        "Minimum compression ratio; matrices that would not reach it are sent uncompressed", at_least(1));
    parse_error_decay(args);
  }

  std::unique_ptr<Compressor> make_compressor(const Layout& layout) const override {
    return std::make_unique<PowerSgdCompressor>(make_plan(layout, settings_));
  }
  std::size_t message_bytes(const Layout& layout) const override {
    const Plan plan = make_plan(layout, settings_);
    return (plan.left + plan.right) * sizeof(float);
  }
  int num_passes() const override { return 2; }
  bool is_summable() const override { return true; }

 private:
  PowerSgdSettings settings_;
};

}  // namespace

std::unique_ptr<Codec> make_powersgd(Args& args) {
  return make<PowerSgd>(args);
}

}  // namespace tacit::codec
