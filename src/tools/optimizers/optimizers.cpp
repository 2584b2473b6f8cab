#include "optimizers/optimizers.h"

#include <array>
#include <cmath>

#include "kernels/adam.h"
#include "kernels/matmul.h"
#include "optimizers/lr_schedule.h"

namespace tacit {
namespace {

// Parses the arguments common to all optimizers: the learning rate, its schedule and gradient clipping.
class ScheduledOptimizer : public InnerOptimizer {
 public:
  double lr(long step, long steps) const final { return lr_ * schedule_->factor(step, steps); }
  double max_grad_norm() const final { return clip_; }

 protected:
  ScheduledOptimizer(Args& args, double lr) : lr_(args.number("lr", lr, "Peak learning rate", at_least(0))) {}
  [[nodiscard]] double peak_lr() const { return lr_; }
  void parse_common_args(Args& args) {
    schedule_ = lr_schedules().make(args.policy("schedule", "constant", "Learning rate schedule"));
    clip_ = args.number("clip", 0, "Maximum global gradient norm; 0 disables clipping", at_least(0));
  }

 private:
  double lr_;
  std::unique_ptr<LrSchedule> schedule_;
  double clip_ = 0;
};

// Calls body(offset, size, decay) for each maximal run of adjacent tensors with the same weight decay. A
// uniform layout takes one call.
template <class Body>
void for_each_decay_group(const Layout& layout, double decay, Body body) {
  if (decay == 0) return body(std::size_t{0}, layout.size(), 0.0);
  std::size_t begin = 0;
  for (std::size_t p = 0; p < layout.tensors.size(); ++p) {
    const TensorInfo& tensor = layout.tensors[p];
    if (p + 1 < layout.tensors.size() && layout.tensors[p + 1].decay == tensor.decay) continue;
    const std::size_t end = tensor.offset + tensor.size();
    body(begin, end - begin, tensor.decay ? decay : 0.0);
    begin = end;
  }
}

// Combines the terms, skipping the first (the weight decay term) if `decay` is 0.
void combine_with_decay(Buffer out, double decay, std::span<const Term> terms) {
  ops::combine(out, decay == 0 ? terms.subspan(1) : terms);
}

// As in PyTorch: g += weight_decay * x; m = momentum * m + g; x -= lr * (nesterov ? g + momentum * m : m).
class Sgd final : public ScheduledOptimizer {
 public:
  explicit Sgd(Args& args)
      : ScheduledOptimizer(args, 0.1),
        momentum_(args.number("momentum", 0, "Momentum factor", proper_fraction())),
        nesterov_(args.flag("nesterov", false, "Use Nesterov momentum")),
        weight_decay_(
            args.number("weight_decay", 0, "Weight decay (L2 penalty), added to the gradient", at_least(0))) {
    parse_common_args(args);
    if (nesterov_ && momentum_ == 0)
      fail("sgd: nesterov requires a positive momentum, got 0; try momentum=0.9");
  }

  int num_buffers() const override { return momentum_ > 0 ? 1 : 0; }

  void step(const Layout& layout, const InnerStep& context) const override {
    for_each_decay_group(layout, weight_decay_, [&](std::size_t offset, std::size_t size, double decay) {
      const Buffer x = context.x.slice(offset, size);
      const Buffer g = context.gradient.slice(offset, size);
      // The small terms are summed before x is added, so x is rounded only once.
      const auto step_size = static_cast<float>(-context.lr);
      const Term decay_term{static_cast<float>(-context.lr * decay), x};
      if (num_buffers() == 0)
        return combine_with_decay(x, decay, std::array{decay_term, Term{step_size, g}, Term{1, x}});

      const Buffer m = context.state[0].slice(offset, size);
      const Term decay_gradient{static_cast<float>(decay), x};
      const auto beta = static_cast<float>(momentum_);
      combine_with_decay(m, decay, std::array{decay_gradient, Term{beta, m}, Term{1, g}});
      if (!nesterov_) return ops::combine(x, std::array{Term{step_size, m}, Term{1, x}});
      const auto lookahead = static_cast<float>(-context.lr * momentum_);
      combine_with_decay(x, decay,
                         std::array{decay_term, Term{step_size, g}, Term{lookahead, m}, Term{1, x}});
    });
  }

 private:
  double momentum_;
  bool nesterov_;
  double weight_decay_;
};

// Computes the Adam update direction (Kingma and Ba 2015). Bias corrections use the same float32 betas as the
// moving averages.
class Adam : public ScheduledOptimizer {
 public:
  int num_buffers() const final { return 2; }
  bool normalizes_updates() const final { return true; }
  Buffer second_moments(std::span<const Buffer> state) const final { return state[1]; }

 protected:
  Adam(Args& args, double epsilon, const char* decay_help, double lr = 0.001)
      : ScheduledOptimizer(args, lr),
        beta1_(parse_beta(args, "beta1", 0.9, "Decay rate of the first moment")),
        beta2_(parse_beta(args, "beta2", 0.999, "Decay rate of the second moment")),
        epsilon_(static_cast<float>(args.number(
            "epsilon", epsilon, "Term added to the denominator for numerical stability", at_least(1e-30)))),
        weight_decay_(args.number("weight_decay", 0.01, decay_help, at_least(0))) {
    parse_common_args(args);
  }

  // Updates both moments and overwrites the gradient with the update direction.
  void compute_direction(const InnerStep& context) const {
    const Buffer g = context.gradient, m = context.state[0], v = context.state[1];
    ops::combine(m, std::array{Term{beta1_, m}, Term{1 - beta1_, g}});
    kernels::second_moment(v, g, beta2_);
    kernels::adam_direction(
        g, m, v, {bias_correction(beta1_, context.step), bias_correction(beta2_, context.step), epsilon_});
  }
  [[nodiscard]] double weight_decay() const { return weight_decay_; }
  [[nodiscard]] double weight_decay(const TensorInfo& tensor) const {
    return tensor.decay ? weight_decay_ : 0;
  }

 private:
  // A beta closer to 1 would round to 1 in float32, and the bias correction would divide by zero.
  static float parse_beta(Args& args, const std::string& name, double default_value,
                          const std::string& help) {
    return static_cast<float>(args.number(name, default_value, help, between(0, 0.9999999)));
  }

  // Returns 1 / (1 - beta^t), where t = step + 1.
  static float bias_correction(double beta, long step) {
    return static_cast<float>(1 / (1 - std::pow(beta, static_cast<double>(step + 1))));
  }

  float beta1_, beta2_, epsilon_;
  double weight_decay_;
};

// AdamW (Loshchilov and Hutter 2019), as in PyTorch: weight decay bypasses the moments.
class AdamW final : public Adam {
 public:
  explicit AdamW(Args& args) : Adam(args, 1e-8, "Decoupled weight decay") {}

  void step(const Layout& layout, const InnerStep& context) const override {
    compute_direction(context);
    for_each_decay_group(layout, weight_decay(), [&](std::size_t offset, std::size_t size, double decay) {
      const Buffer x = context.x.slice(offset, size), direction = context.gradient.slice(offset, size);
      const Term decay_term{static_cast<float>(-context.lr * decay), x};
      const auto step_size = static_cast<float>(-context.lr);
      combine_with_decay(x, decay, std::array{decay_term, Term{step_size, direction}, Term{1, x}});
    });
    for (std::size_t p = 0; p < layout.tensors.size(); ++p)
      context.report_decay(p, weight_decay(layout.tensors[p]));
  }
};

// Muon (Jordan et al. 2024): updates matrices with their orthogonalized momentum. Embeddings, the output
// layer, biases and scales use AdamW.
class Muon final : public Adam {
 public:
  explicit Muon(Args& args)
      : Adam(args, 1e-8, "Decoupled weight decay", 0.02),
        momentum_(args.number("momentum", 0.95, "Momentum factor for matrices", proper_fraction())),
        adamw_lr_(args.number("adamw_lr", 3e-4, "Peak learning rate of the parameters that use AdamW",
                              at_least(0))) {}

  void step(const Layout& layout, const InnerStep& context) const override {
    const std::size_t last = output_layer_index(layout);
    for (std::size_t p = 0; p < layout.tensors.size(); ++p) {
      const TensorInfo& tensor = layout.tensors[p];
      const auto slice = [&](const Buffer& buffer) { return buffer.slice(tensor.offset, tensor.size()); };
      const Buffer x = slice(context.x), g = slice(context.gradient);
      const std::array state{slice(context.state[0]), slice(context.state[1])};
      double lr_ratio = 1, shape_scale = 1;
      if (is_matrix(tensor) && p != last) {
        orthogonalized_momentum(tensor, g, state[0]);
        shape_scale =
            std::sqrt(std::max(1.0, static_cast<double>(tensor.rows) / static_cast<double>(tensor.cols)));
      } else {
        compute_direction({x, g, state, context.step, context.lr});
        lr_ratio = peak_lr() > 0 ? adamw_lr_ / peak_lr() : 0;
      }
      const double lr = context.lr * lr_ratio;
      context.report_decay(p, lr_ratio * weight_decay(tensor));
      const Term decay_term{static_cast<float>(tensor.decay ? -lr * weight_decay() : 0), x};
      ops::combine(x, std::array{decay_term, Term{static_cast<float>(-lr * shape_scale), g}, Term{1, x}});
    }
  }

 private:
  static bool is_matrix(const TensorInfo& tensor) {
    return tensor.rows > 1 && tensor.cols > 1 && !tensor.is_embedding;
  }
  // Returns the index of the output layer, or the number of tensors if there are fewer than two matrices.
  static std::size_t output_layer_index(const Layout& layout) {
    std::size_t count = 0, last = layout.tensors.size();
    for (std::size_t p = 0; p < layout.tensors.size(); ++p) {
      if (!is_matrix(layout.tensors[p])) continue;
      ++count;
      last = p;
    }
    return count > 1 ? last : layout.tensors.size();
  }

  // Overwrites g with its orthogonalized Nesterov momentum.
  void orthogonalized_momentum(const TensorInfo& tensor, const Buffer& g, const Buffer& m) const {
    thread_local std::vector<float> workspace;
    const auto beta = static_cast<float>(momentum_);
    ops::combine(m, std::array{Term{beta, m}, Term{1, g}});
    ops::combine(g, std::array{Term{1, g}, Term{beta, m}});
    kernels::orthogonalize(g.data, tensor.rows, tensor.cols, workspace);
  }

  double momentum_, adamw_lr_;
};

// LAMB (You et al. 2020, Algorithm 2 with phi(z) = z): each tensor's update is proportional to its norm.
class Lamb final : public Adam {
 public:
  explicit Lamb(Args& args) : Adam(args, 1e-6, "Weight decay, added to the update direction") {}

  void step(const Layout& layout, const InnerStep& context) const override {
    compute_direction(context);
    for (std::size_t p = 0; p < layout.tensors.size(); ++p) {
      const TensorInfo& tensor = layout.tensors[p];
      const Buffer x = context.x.slice(tensor.offset, tensor.size());
      const Buffer r = context.gradient.slice(tensor.offset, tensor.size());
      if (weight_decay(tensor) != 0) {
        ops::combine(r, std::array{Term{static_cast<float>(weight_decay()), x}, Term{1, r}});
      }
      const double weight_norm = std::sqrt(ops::dot(x, x)), update_norm = std::sqrt(ops::dot(r, r));
      const double trust_ratio = weight_norm > 0 && update_norm > 0 ? weight_norm / update_norm : 1;
      context.report_decay(p, trust_ratio * weight_decay(tensor));
      ops::combine(x, std::array{Term{static_cast<float>(-context.lr * trust_ratio), r}, Term{1, x}});
    }
  }
};

}  // namespace

const Registry<InnerOptimizer>& inner_optimizers() {
  static constexpr RegistryEntry<InnerOptimizer> items[] = {
      {"sgd", "SGD with optional momentum and weight decay", make<Sgd>},
      {"adamw", "Adam with decoupled weight decay", make<AdamW>},
      {"lamb", "Adam with the update of each tensor scaled to its norm (LAMB)", make<Lamb>},
      {"muon", "Orthogonalized momentum for matrices and AdamW for other parameters (Muon)", make<Muon>},
  };
  static constexpr Registry<InnerOptimizer> registry("inner optimizer", items);
  return registry;
}

MethodConfig make_method(const Recipe& recipe) {
  return make_method(recipe, [](const Recipe& of) { return inner_optimizers().make(of.inner); });
}

}  // namespace tacit
