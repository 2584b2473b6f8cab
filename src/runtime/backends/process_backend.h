// The base class of backends that run one rank per process.
#pragma once

#include <algorithm>
#include <functional>
#include <memory>
#include <string>
#include <utility>

#include "backends/backend.h"

namespace tacit {

// Lets the caller drive its rank directly. Each open_engine(), even one that throws, is matched by a
// successful close_engine() or by abandon_engine(). All three are called on one thread.
class ProcessBackend : public Backend {
 public:
  void run(const NodeFactory& factory) final {
    std::unique_ptr<NodeProgram> program;
    try {
      program = factory(open_engine());
      while (program->advance()) {
      }
      close_engine();
    } catch (...) {
      abandon_engine(std::move(program));
    }
  }

  // Collective: returns this rank's engine for the current generation.
  virtual Engine& open_engine() = 0;
  // Collective: waits until all ranks have finished, then destroys the engine.
  virtual void close_engine() = 0;
  // Destroys the engine and `program`, which may be null, after an exception. Must be called in the catch
  // handler. Throws MembershipChanged once the backend has adopted the new membership. Reports any other
  // exception to the other ranks and rethrows it.
  [[noreturn]] void abandon_engine(std::unique_ptr<NodeState> program) {
    try {
      throw;
    } catch (const MembershipChanged&) {
      throw MembershipChanged(change_membership(std::move(program)));
    } catch (const std::exception& error) {
      fail_engine(std::move(program), error);
      throw;
    }
  }

  // Sets a function that is called about every 100 ms on a thread that blocks in this backend. It may be
  // empty. Backends that cannot interrupt a wait ignore it.
  void set_poll_callback(std::function<void()> callback) { poll_callback_ = std::move(callback); }

 protected:
  void poll() const {
    if (poll_callback_) poll_callback_();
  }

 private:
  // Fails the job. Pending transfers may use `program` and the engine, so they are freed only when safe.
  virtual void fail_engine(std::unique_ptr<NodeState> program, const std::exception& error) = 0;
  // Cancels all transfers, calls save_for_resync() and adopts the new membership. Returns why it changed.
  virtual std::string change_membership(std::unique_ptr<NodeState> /*program*/) { return ""; }

  std::function<void()> poll_callback_;
};

// Calls `wait(seconds)` in slices of 100 ms with `poll`, if set, in between. Returns false on timeout.
template <class Wait>
bool wait_and_poll(double seconds, const std::function<void()>& poll, const Wait& wait) {
  constexpr double slice_s = 0.1;
  if (!poll || seconds <= 0) return wait(seconds);
  for (; seconds > 0; seconds -= slice_s) {
    if (wait(std::min(seconds, slice_s))) return true;
    poll();
  }
  return false;
}

}  // namespace tacit
