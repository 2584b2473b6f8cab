#include "network/torch/weights.h"

#include <torch/csrc/autograd/function.h>
#include <torch/csrc/autograd/function_hook.h>
#include <torch/csrc/autograd/variable.h>

#include <cmath>

namespace tacit::torch {
namespace {

using ::torch::autograd::variable_list;

// Reports during the backward pass which suffix of the gradient is final.
class Watch : public std::enable_shared_from_this<Watch> {
 public:
  Watch(const Layout& layout, const Complete& complete)
      : layout_(layout), complete_(complete), done_(layout.parts.size()), open_(layout.parts.size()) {}

  // Hooks `tensor`, which has index `part` in the layout. Call before the forward pass.
  void add(const at::Tensor& tensor, std::size_t part) {
    sinks_.push_back(::torch::autograd::impl::grad_accumulator(tensor));
    sinks_.back()->add_post_hook(std::make_unique<Hook>(weak_from_this(), part));
  }

 private:
  struct Hook final : ::torch::autograd::FunctionPostHook {
    Hook(std::weak_ptr<Watch> of, std::size_t which) : watch(std::move(of)), part(which) {}
    variable_list operator()(const variable_list& outputs, const variable_list& /*inputs*/) override {
      if (const auto alive = watch.lock()) alive->came(part);
      return outputs;
    }
    std::weak_ptr<Watch> watch;
    std::size_t part;
  };

  // Marks one tensor's gradient as final. The backward pass finishes the last tensors first.
  void came(std::size_t part) {
    done_[part] = true;
    const std::size_t before = open_;
    while (open_ > 0 && done_[open_ - 1]) --open_;
    if (open_ < before) complete_(layout_.parts[open_].offset);
  }

  const Layout& layout_;
  const Complete& complete_;
  std::vector<bool> done_;
  std::size_t open_;  // tensors from this index onward are final
  std::vector<std::shared_ptr<::torch::autograd::Node>> sinks_;
};

}  // namespace

at::Tensor view(ConstVec values, at::IntArrayRef shape) {
  return at::from_blob(const_cast<float*>(values.data()), shape, at::kFloat);
}

const at::Tensor& Weights::add(const std::string& name, Parameter parameter) {
  const auto& shape = parameter.shape;
  const auto size = static_cast<std::size_t>(c10::multiply_integers(shape));
  const std::size_t rows = shape.size() > 1 ? static_cast<std::size_t>(shape[0]) : 1;
  layout_.add(name, rows, size / rows, shape.size() > 1);
  layout_.parts.back().shape.assign(shape.begin(), shape.end());
  layout_.parts.back().table = parameter.deviation > 0;
  return parameters_.emplace_back(std::move(parameter)).tensor;
}

const Weights::Running& Weights::statistics(const std::string& name, std::int64_t size) {
  running_layout_.add(name, 1, static_cast<std::size_t>(size));
  return running_.emplace_back();
}

void Weights::start(Key key, Vec x) const {
  for (std::size_t p = 0; p < parameters_.size(); ++p) {
    const Parameter& parameter = parameters_[p];
    const Part& part = layout_.parts[p];
    const double bound = 1 / std::sqrt(static_cast<double>(part.cols));
    for (std::size_t i = part.offset; i < part.offset + part.size(); ++i) {
      x[i] = parameter.deviation == 0  ? parameter.value
             : parameter.deviation < 0 ? static_cast<float>(bound * (2 * key.uniform(i) - 1))
                                       : static_cast<float>(parameter.deviation * key.normal(i));
    }
  }
}

void Weights::bind(const Model& model) {
  const auto watch = model.complete == nullptr ? nullptr : std::make_shared<Watch>(layout_, *model.complete);
  for (std::size_t p = 0; p < parameters_.size(); ++p) {
    const Part& part = layout_.parts[p];
    auto& [shape, deviation, value, tensor] = parameters_[p];
    tensor = view(model.x.subspan(part.offset, part.size()), shape);
    if (!model.gradient.empty()) {
      tensor.requires_grad_();
      tensor.mutable_grad() = view(model.gradient.subspan(part.offset, part.size()), shape);
    }
    if (watch) watch->add(tensor, p);
  }
  watch_ = watch;
  for (std::size_t k = 0; k < running_.size(); ++k) {
    const Part& part = running_layout_.parts[k];
    const auto size = static_cast<std::int64_t>(part.size());
    running_[k].mean = view(model.carried.subspan(part.offset, part.size()), size);
    running_[k].variance =
        view(model.carried.subspan(running_layout_.size() + part.offset, part.size()), size);
  }
}

}  // namespace tacit::torch
