// A header-only C++ wrapper of the C API. It does not depend on the compiler that built the library.
#pragma once

#include <initializer_list>
#include <memory>
#include <stdexcept>
#include <string>
#include <utility>
#include <vector>

#include "tacit/tacit.h"

namespace tacit {

// A failure of a Session. tacit.h lists the failures after which the session remains usable.
class SessionError : public std::runtime_error {
 public:
  SessionError(tacit_status status, const char* message) : std::runtime_error(message), status_(status) {}
  [[nodiscard]] tacit_status status() const { return status_; }

 private:
  tacit_status status_;
};

// One rank of a training job. Methods throw SessionError. See tacit.h for the full contracts.
class Session {
 public:
  using Setting = std::pair<std::string, std::string>;

  // See tacit_open for `method` and tacit_set for `settings`.
  explicit Session(const std::string& method = "auto", std::initializer_list<Setting> settings = {}) {
    tacit_session* session = nullptr;
    check(tacit_open(method.c_str(), &session));
    session_.reset(session);
    for (const auto& [key, value] : settings) check(tacit_set(get(), key.c_str(), value.c_str()));
  }

  // Binds tensors, which the caller continues to own. Call it again if they move.
  void bind(tacit_role role, const std::vector<tacit_tensor>& tensors, int index = 0) {
    check(tacit_bind(get(), role, index, tensors.data(), tensors.size()));
  }
  // Connects to the other ranks and copies rank 0's model to all of them.
  void start() { check(tacit_start(get())); }

  // Declares each parameter tensor's decoupled weight decay, as in AdamW. Call it after start().
  void set_weight_decay(const std::vector<double>& decays) {
    check(tacit_set_weight_decay(get(), decays.data(), decays.size()));
  }

  [[nodiscard]] int rank() const { return tacit_rank(get()); }
  [[nodiscard]] int size() const { return tacit_size(get()); }
  // Returns a number that increases with each membership change, after which rank and size may differ.
  [[nodiscard]] int generation() const { return tacit_generation(get()); }

  // Runs one step after the gradients have been computed. Calls `update` to update the parameters, unless
  // the step is skipped. `valid` = false excludes this rank's batch.
  template <class Update>
  void step(double loss, double lr, const Update& update, bool valid = true) {
    if (check(tacit_begin_step(get(), loss, lr, valid ? 1 : 0)) == TACIT_UPDATE_SKIP) return;
    update();
    check(tacit_end_step(get()));
  }
  // Calls `body` while the bound model holds the average over all ranks. Collective.
  template <class Body>
  void averaged(const Body& body) {
    check(tacit_average_model(get()));
    body();
    check(tacit_restore_model(get()));
  }
  // Reports that this rank has no more batches, and blocks until all ranks have done so.
  void end() { check(tacit_end(get())); }

  // Returns the handle for use with the C API. The Session keeps ownership.
  [[nodiscard]] tacit_session* get() const { return session_.get(); }

 private:
  static int check(int result) {
    if (result < 0) throw SessionError(static_cast<tacit_status>(result), tacit_last_error());
    return result;
  }

  std::unique_ptr<tacit_session, void (*)(tacit_session*)> session_{nullptr, tacit_close};
};

}  // namespace tacit
