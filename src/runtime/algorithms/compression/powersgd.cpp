#include <algorithm>
#include <array>
#include <cmath>
#include <cstring>

#include "algorithms/compression/encoding.h"
#include "algorithms/compression/factories.h"

namespace tacit::codec {
namespace {

// A row-major matrix m is approximated by left * right^T. The factors are column-major, rows x rank and
// cols x rank.
struct LowRankShape {
  std::size_t rows, cols, rank;
};

constexpr std::size_t term_batch = 3;  // `combine` keeps four terms in registers, including the sum

// sum += weight_of(k) * row k of m, for k in [0, count) in order
template <class WeightOf>
void add_rows(Vec sum, const float* m, std::size_t count, WeightOf weight_of) {
  std::array<Term, 1 + term_batch> terms{Term{1, {sum.data(), sum.size()}}};
  for (std::size_t begin = 0; begin < count; begin += term_batch) {
    const std::size_t batch = std::min(term_batch, count - begin);
    for (std::size_t k = 0; k < batch; ++k) {
      float* const row = const_cast<float*>(m) + (begin + k) * sum.size();  // terms are read-only
      terms[1 + k] = {weight_of(begin + k), {row, sum.size()}};
    }
    ops::combine({sum.data(), sum.size()}, {terms.data(), 1 + batch});
  }
}

// left = m * right, accumulated in double
void project_left(LowRankShape size, const float* m, const float* right, float* left) {
  for (std::size_t i = 0; i < size.rows; ++i) {
    for (std::size_t c = 0; c < size.rank; ++c) {
      left[c * size.rows + i] =
          static_cast<float>(kernels::dot(m + i * size.cols, right + c * size.cols, size.cols));
    }
  }
}

// right = m^T * left, accumulated in row order
void project_right(LowRankShape size, const float* m, const float* left, float* right) {
  std::fill_n(right, size.rank * size.cols, 0.0f);
  for (std::size_t i = 0; i < size.rows; i += term_batch) {
    for (std::size_t c = 0; c < size.rank; ++c) {
      add_rows({right + c * size.cols, size.cols}, m + i * size.cols, std::min(term_batch, size.rows - i),
               [&](std::size_t k) { return left[c * size.rows + i + k]; });
    }
  }
}

// Orthonormalizes the columns in order (Gram-Schmidt). A column that depends linearly on earlier ones, up to
// rounding, becomes zero.
void orthonormalize(float* columns, std::size_t rows, std::size_t rank) {
  constexpr double tolerance = 1e-6, epsilon = 1e-8;
  for (float* column = columns; column < columns + rank * rows; column += rows) {
    const double before = std::sqrt(kernels::dot(column, column, rows));
    for (int sweep = 0; sweep < 2; ++sweep) {  // the second sweep removes the error from cancellation
      for (const float* earlier = columns; earlier < column; earlier += rows) {
        kernels::add_scaled(column, -static_cast<float>(kernels::dot(earlier, column, rows)), earlier, rows);
      }
    }
    const double after = std::sqrt(kernels::dot(column, column, rows));
    if (after <= tolerance * before) {
      std::fill_n(column, rows, 0.0f);
    } else {
      kernels::divide(column, rows, static_cast<float>(after + epsilon));
    }
  }
}

// The location of a tensor in the vector and in the two messages. Tensors with rank 0 are sent uncompressed.
struct TensorPlan {
  LowRankShape size;
  std::size_t offset;  // in the vector
  std::size_t left;    // offset in the first message
  std::size_t right;   // offset in the second message, of the right factor or the uncompressed tensor

  [[nodiscard]] bool factored() const { return size.rank > 0; }
  [[nodiscard]] std::size_t right_size() const { return (factored() ? size.rank : size.rows) * size.cols; }
};

struct FactorPlan {
  std::vector<TensorPlan> entries;
  std::size_t left = 0, right = 0;  // sizes of the two messages in floats
  std::size_t factors = 0;          // floats of right factors, which come first in the second message
};

std::size_t choose_rank(const TensorInfo& tensor, std::size_t max_rank, double min_compression) {
  const std::size_t rank = std::min({max_rank, tensor.rows, tensor.cols});
  const auto factor_size = static_cast<double>(rank * (tensor.rows + tensor.cols));
  const bool worthwhile = static_cast<double>(tensor.size()) >= min_compression * factor_size;
  return tensor.rows > 1 && tensor.cols > 1 && worthwhile ? rank : 0;
}

FactorPlan make_plan(const Layout& layout, std::size_t max_rank, double min_compression) {
  FactorPlan plan;
  std::size_t uncompressed = 0;
  for (const TensorInfo& tensor : layout.tensors) {
    const LowRankShape size{tensor.rows, tensor.cols, choose_rank(tensor, max_rank, min_compression)};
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
  explicit PowerSgdCompressor(FactorPlan plan)
      : plan_(std::move(plan)),
        left_(plan_.left),
        right_(plan_.right),
        warm_start_(plan_.factors),
        decoded_(plan_.right) {
    for (std::size_t k = 0; k < plan_.entries.size(); ++k) {
      init_right_factor(plan_.entries[k], Key{0}.at(k).at(Purpose::codec));
    }
  }

  void encode(int pass, const StepKeys& /*keys*/, const CodecInput& v, Bytes& out) override {
    if (pass == 0) return encode_left(accumulate_input(v, 0, v.input.size()), out);
    encode_right(compensated_input(v), out);
    if (!v.residual.empty()) add(right_, -1, v.residual);
  }

  void receive_pass(int pass, ByteView mean) override {
    read_floats(mean, pass == 0 ? left_ : right_);
    for (const TensorPlan& entry : plan_.entries) {
      if (pass == 0) {
        orthonormalize(left_.data() + entry.left, entry.size.rows, entry.size.rank);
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
      project_left(entry.size, v.data() + entry.offset, warm_start_.data() + entry.right,
                   left_.data() + entry.left);
    }
    write_floats(left_, out);
  }

  void encode_right(ConstVec v, Bytes& out) {
    for (const TensorPlan& entry : plan_.entries) {
      const float* from = v.data() + entry.offset;
      float* right = right_.data() + entry.right;
      if (entry.factored()) {
        project_right(entry.size, from, left_.data() + entry.left, right);
      } else {
        std::copy_n(from, entry.right_size(), right);
      }
    }
    write_floats(right_, out);
  }

  // sum += weight * left * right^T, or weight * right for an uncompressed tensor
  void add(const std::vector<float>& right, float weight, Vec sum) const {
    for (const TensorPlan& entry : plan_.entries) {
      const float* const values = right.data() + entry.right;
      if (!entry.factored()) {
        kernels::add_scaled(sum.data() + entry.offset, weight, values, entry.right_size());
        continue;
      }
      const LowRankShape size = entry.size;
      for (std::size_t i = 0; i < size.rows; ++i) {
        add_rows(sum.subspan(entry.offset + i * size.cols, size.cols), values, size.rank,
                 [&](std::size_t c) { return weight * left_[entry.left + c * size.rows + i]; });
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

  FactorPlan plan_;
  std::vector<float> left_;             // orthonormal after the first pass
  std::vector<float> right_;            // local, then averaged
  std::vector<float> warm_start_;       // the right factor from which the next left factor is computed
  mutable std::vector<float> decoded_;  // scratch copy of a message
};

}  // namespace

std::unique_ptr<CodecConfig> make_powersgd(Args& args) {
  const std::size_t rank = args.integer("rank", 2, "Rank of the approximation", at_least(1));
  const double min_compression = args.number(
      "min_compression", 2,
      "Minimum compression ratio; matrices that would not reach it are sent uncompressed", at_least(1));
  auto codec = biased_codec(args);
  codec->make_compressor = [=](const Layout& layout) {
    return std::make_unique<PowerSgdCompressor>(make_plan(layout, rank, min_compression));
  };
  codec->message_bytes = [=](const Layout& layout) {
    const FactorPlan plan = make_plan(layout, rank, min_compression);
    return (plan.left + plan.right) * sizeof(float);
  };
  codec->num_passes = 2;
  codec->is_summable = true;
  codec->encode_cost = {.vector_copies = 0.9 + 0.3 * static_cast<double>(rank)};
  codec->decode_cost = {.vector_copies = 0.5 + 0.12 * static_cast<double>(rank)};
  return codec;
}

}  // namespace tacit::codec
