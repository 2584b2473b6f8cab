// The storage of a site that runs the passes of `auto` itself, as the PyTorch front end does.
#pragma once

#include <algorithm>
#include <vector>

#include "base/key.h"
#include "kernels/crc32c.h"
#include "kernels/send_pass.h"
#include "method/node_settings.h"
#include "method/shared_state.h"

namespace tacit::test {

// Each pass that sends takes a noisy step toward a model of ones, unless the site happens to be busy.
class SiteStorage : public ModelStorage {
 public:
  SiteStorage(std::vector<float> model, Key key)
      : shared(std::move(model)), residual_(shared.size()), key_(key) {}

  [[nodiscard]] std::uint32_t checksum() const { return crc32c(std::as_bytes(std::span(shared))); }

  void fetch(TensorList /*tensors*/, std::size_t first, Buffer to) override {
    std::copy_n(shared.data() + first, to.size, to.data);
  }
  void put(TensorList tensors, std::size_t first, Buffer from) override {
    if (tensors.role != Role::parameters) return;
    received_.resize(first + from.size);
    std::copy_n(from.data, from.size, received_.data() + first);
  }
  bool is_direct() const override { return false; }
  bool runs_passes() const override { return true; }

  void run_pass(tacit_pass& pass) override {
    constexpr double busy_prob = 0.2;
    key_ = key_.at(0);
    if (pass.kind == TACIT_PASS_SEND && is_training && key_.at(1).uniform() > busy_prob) return send(pass);
    add({pass.mean, pass.mean_count}, shared);
    if (pass.kind == TACIT_PASS_ROLL_BACK) add({pass.own, pass.own_count}, residual_);
    if (pass.kind == TACIT_PASS_MEASURE) pass.squared_norm = ops::dot(buffer_of(shared), buffer_of(shared));
    if (pass.kind == TACIT_PASS_COMMIT) {
      std::ranges::transform(shared, residual_, shared.begin(), std::plus());
      std::ranges::fill(residual_, 0);
    }
    if (pass.kind != TACIT_PASS_REPLACE) return;
    const bool has_new_model = received_.size() == shared.size();
    if (has_new_model) shared = std::exchange(received_, {});
    if (has_new_model || pass.mean_count > 0) std::ranges::fill(residual_, 0);
  }

  std::vector<float> shared;
  bool is_training = true;

 private:
  static void add(std::span<const tacit_sparse_term> terms, std::vector<float>& sum) {
    for (const tacit_sparse_term& term : terms) kernels::add_blocks(term, 0, buffer_of(sum));
  }

  void send(tacit_pass& pass) {
    constexpr float lr = 0.02F;
    std::vector<float> base = shared, model = shared;
    for (std::size_t i = 0; i < model.size(); ++i)
      model[i] += lr * (static_cast<float>(2 * key_.uniform(i)) - model[i]);
    const auto send_range = [&](std::size_t first, std::size_t size) {
      pass.squared_norm += kernels::send_piece(
          pass, {first, size, &model[first], &shared[first], &residual_[first], &base[first], 0, nullptr, 0});
    };
    if (pass.own_count == 0) send_range(0, model.size());
    for (const tacit_sparse_term& term : std::span(pass.own, pass.own_count)) {
      if (term.size > 0) send_range(term.first, term.size);
    }
    pass.work = {.steps = 1, .samples = 4, .lr_sum = lr, .step_s = 0, .overhead_s = 0, .job_batch_size = 0};
  }

  std::vector<float> residual_, received_;
  Key key_;
};

}  // namespace tacit::test
