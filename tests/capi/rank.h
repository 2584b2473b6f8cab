// One rank of a small training job, driven through the C API.
#pragma once

#include <array>
#include <cstddef>

#include "tacit/tacit.h"

namespace tacit::test {

class CapiRank {
 public:
  static constexpr std::size_t elements = 50;
  using Vector = std::array<float, elements>;

  explicit CapiRank(const char* method) {
    if (tacit_open(method, &session) != TACIT_OK) return;
    const tacit_tensor parameters{"x", model.data(), 5, elements / 5, TACIT_FLOAT32};
    const tacit_tensor gradients{"x", gradient_.data(), 5, elements / 5, TACIT_FLOAT32};
    tacit_bind(session, TACIT_PARAMETERS, 0, &parameters, 1);
    tacit_bind(session, TACIT_GRADIENTS, 0, &gradients, 1);
  }
  ~CapiRank() { tacit_close(session); }
  CapiRank(const CapiRank&) = delete;
  CapiRank& operator=(const CapiRank&) = delete;

  // Takes SGD steps toward a target that depends on the rank. Returns the first error, or TACIT_OK.
  int step(int count = 1) {
    for (int step = 0; step < count; ++step) {
      for (std::size_t k = 0; k < elements; ++k)
        gradient_[k] = model[k] - static_cast<float>(tacit_rank(session) + 1) / static_cast<float>(k + 1);
      const int update = tacit_begin_step(session, 1, 0.1, 1);
      if (update < 0) return update;
      if (update == TACIT_UPDATE_SKIP) continue;
      for (std::size_t k = 0; k < elements; ++k) model[k] -= 0.1F * gradient_[k];
      if (const int status = tacit_end_step(session); status != TACIT_OK) return status;
    }
    return TACIT_OK;
  }
  // Starts the session, takes 30 steps and ends it. Returns the first error, or TACIT_OK.
  int train() {
    int status = tacit_set(session, "steps", "30");
    if (status == TACIT_OK) status = tacit_start(session);
    if (status == TACIT_OK) status = step(30);
    return status == TACIT_OK ? tacit_end(session) : status;
  }

  tacit_session* session = nullptr;
  Vector model{};

 private:
  Vector gradient_{};
};

}  // namespace tacit::test
