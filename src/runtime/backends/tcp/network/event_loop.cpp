#include "backends/tcp/network/event_loop.h"

#include <pthread.h>

#include <asio/post.hpp>
#include <asio/steady_timer.hpp>
#include <atomic>
#include <csignal>
#include <exception>
#include <future>
#include <memory_resource>

#include "base/system.h"

namespace tacit::tcp {

EventLoop::EventLoop(std::function<void(const std::string&)> on_error)
    : on_error_(std::move(on_error)), work_(asio::make_work_guard(context_)) {
  // Block all signals on this thread, leaving them to the application's threads.
  sigset_t all;
  sigset_t before;
  sigfillset(&all);
  pthread_sigmask(SIG_SETMASK, &all, &before);
  thread_ = std::thread([this] { thread_main(); });
  pthread_sigmask(SIG_SETMASK, &before, nullptr);
}

void EventLoop::thread_main() {
  for (;;) {
    try {
      context_.run();
      return;
    } catch (const std::exception& error) {
      on_error_(error.what());
    }
  }
}

void EventLoop::post(std::function<void()> task) {
  asio::post(context_, std::move(task));
}

void EventLoop::run(const std::function<void()>& task) {
  if (std::this_thread::get_id() == thread_.get_id() || !thread_.joinable()) return task();
  std::packaged_task<void()> packaged(std::cref(task));
  std::future<void> done = packaged.get_future();
  post(std::ref(packaged));
  done.get();
}

void EventLoop::stop() {
  context_.stop();
  if (thread_.joinable()) thread_.join();
}

Timer EventLoop::after(double seconds, std::function<void()> callback) {
  struct TimerState {
    asio::steady_timer timer;
    std::function<void()> callback;
  };
  const auto state =
      std::make_shared<TimerState>(TimerState{asio::steady_timer(context_), std::move(callback)});
  state->timer.expires_after(to_duration(seconds));
  state->timer.async_wait([weak = std::weak_ptr(state)](const std::error_code& error) {
    if (const auto due = weak.lock(); due && !error)
      std::exchange(due->callback, nullptr)();  // the callback may own the timer
  });
  return state;
}

double EventLoop::now() const {
  return monotonic_seconds();
}

// Outlives the Wakeup while Asio holds a handler.
struct Wakeup::SharedTask {
  std::function<void()> task;  // accessed only on the loop thread
  std::atomic<bool> scheduled{false};
  std::pmr::unsynchronized_pool_resource memory;  // serves one handler at a time
};

struct Wakeup::Handler {
  using allocator_type = std::pmr::polymorphic_allocator<std::byte>;  // NOLINT(readability-identifier-naming)
  [[nodiscard]] allocator_type get_allocator() const noexcept { return &state->memory; }
  void operator()() const {
    state->scheduled = false;
    if (state->task) state->task();
  }

  std::shared_ptr<SharedTask> state;
};

Wakeup::Wakeup(EventLoop& loop, std::function<void()> task)
    : loop_(loop), state_(std::make_shared<SharedTask>()) {
  state_->task = std::move(task);
}

Wakeup::~Wakeup() {
  state_->task = nullptr;
}

void Wakeup::notify() {
  if (!state_->scheduled.exchange(true)) asio::post(loop_.context(), Handler{state_});
}

}  // namespace tacit::tcp
