// The event loop thread that performs all of a backend's network I/O, with timers and wakeups.
#pragma once

#include <asio/executor_work_guard.hpp>
#include <asio/io_context.hpp>
#include <functional>
#include <memory>
#include <string>
#include <thread>

namespace tacit::tcp {

// A handle to a scheduled callback. Destroying it cancels the callback.
using Timer = std::shared_ptr<void>;

// Runs tasks sequentially, on its own thread or in a test's virtual time.
class Scheduler {
 public:
  virtual ~Scheduler() = default;
  // Thread-safe.
  virtual void post(std::function<void()> task) = 0;
  // Call only on the scheduler's thread, which must also own the returned timer.
  [[nodiscard]] virtual Timer after(double seconds, std::function<void()> callback) = 0;
  [[nodiscard]] virtual double now() const = 0;
};

class EventLoop final : public Scheduler {
 public:
  // `on_error` is called on the loop thread when a posted task throws.
  explicit EventLoop(std::function<void(const std::string& message)> on_error);
  ~EventLoop() override { stop(); }

  [[nodiscard]] asio::io_context& context() { return context_; }
  void post(std::function<void()> task) override;
  Timer after(double seconds, std::function<void()> callback) override;
  double now() const override;
  // Runs `task` on the loop thread, waits for it and rethrows its exception. Runs it directly if called on
  // that thread or after stop().
  void run(const std::function<void()>& task);
  // Joins the thread and discards pending tasks. Other threads may then access the loop's state.
  void stop();

 private:
  void thread_main();

  std::function<void(const std::string&)> on_error_;
  asio::io_context context_{1};
  asio::executor_work_guard<asio::io_context::executor_type> work_;
  std::thread thread_;
};

// Schedules a fixed task on the loop thread without allocating.
class Wakeup {
 public:
  // `task` runs on the loop thread, and never after this object is destroyed.
  Wakeup(EventLoop& loop, std::function<void()> task);
  // Destroy on the loop thread or after it has stopped.
  ~Wakeup();
  Wakeup(const Wakeup&) = delete;
  Wakeup& operator=(const Wakeup&) = delete;

  // Thread-safe. Calls made before the task starts are coalesced.
  void notify();

 private:
  struct SharedTask;
  struct Handler;

  EventLoop& loop_;
  std::shared_ptr<SharedTask> state_;
};

}  // namespace tacit::tcp
