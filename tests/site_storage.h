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

// Each pass that sends takes a noisy step toward a model of ones.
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
    std::copy_n(from.data, from.size, shared.data() + first);
  }
  bool is_direct() const override { return false; }
  bool runs_passes() const override { return true; }

  void run_pass(tacit_pass& pass) override {
    key_ = key_.at(0);
    if (pass.kind == TACIT_PASS_SEND) return send(pass);
    add({pass.mean, pass.mean_count}, shared);
    if (pass.kind == TACIT_PASS_APPLY) add({pass.own, pass.own_count}, residual_);
    if (pass.kind == TACIT_PASS_MEASURE) pass.squared_norm = ops::dot(buffer_of(shared), buffer_of(shared));
    if (pass.kind == TACIT_PASS_COMMIT) {
      std::ranges::transform(shared, residual_, shared.begin(), std::plus());
      std::ranges::fill(residual_, 0);
    }
    if (pass.kind == TACIT_PASS_RESET) std::ranges::fill(residual_, 0);
  }

  std::vector<float> shared;

 private:
  static void add(std::span<const tacit_sparse_term> terms, std::vector<float>& sum) {
    for (const tacit_sparse_term& term : terms) kernels::add_blocks(term, 0, buffer_of(sum));
  }

  void send(tacit_pass& pass) {
    constexpr float lr = 0.02F;
    std::vector<float> model = shared;
    std::vector<unsigned short> drift(model.size());
    for (std::size_t i = 0; i < model.size(); ++i)
      model[i] += lr * (static_cast<float>(2 * key_.uniform(i)) - model[i]);
    const auto send_range = [&](std::size_t first, std::size_t size) {
      pass.squared_norm += kernels::send_piece(
          pass, {first, size, &model[first], &shared[first], &residual_[first], &drift[first]});
    };
    if (pass.own_count == 0) send_range(0, model.size());
    for (const tacit_sparse_term& term : std::span(pass.own, pass.own_count)) {
      if (term.size > 0) send_range(term.first, term.size);
    }
  }

  std::vector<float> residual_;
  Key key_;
};

}  // namespace tacit::test
