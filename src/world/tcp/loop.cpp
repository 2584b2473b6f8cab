#include "world/tcp/loop.h"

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

Loop::Loop(std::function<void(const std::string&)> broke)
    : broke_(std::move(broke)), work_(asio::make_work_guard(context_)) {
  // Block all signals on this thread, leaving them to the application's threads.
  sigset_t all;
  sigset_t before;
  sigfillset(&all);
  pthread_sigmask(SIG_SETMASK, &all, &before);
  thread_ = std::thread([this] { turn(); });
  pthread_sigmask(SIG_SETMASK, &before, nullptr);
}

void Loop::turn() {
  for (;;) {
    try {
      context_.run();
      return;
    } catch (const std::exception& error) {
      broke_(error.what());
    }
  }
}

void Loop::post(std::function<void()> task) {
  asio::post(context_, std::move(task));
}

bool Loop::here() const {
  return std::this_thread::get_id() == thread_.get_id();
}

void Loop::run(const std::function<void()>& task) {
  if (here() || !thread_.joinable()) return task();
  std::promise<void> done;
  post([&] {
    try {
      task();
      done.set_value();
    } catch (...) {
      done.set_exception(std::current_exception());
    }
  });
  done.get_future().get();
}

void Loop::stop() {
  context_.stop();
  if (thread_.joinable()) thread_.join();
}

Alarm Loop::after(double seconds, std::function<void()> call) {
  struct Waiting {
    asio::steady_timer timer;
    std::function<void()> call;
  };
  const auto waiting = std::make_shared<Waiting>(Waiting{asio::steady_timer(context_), std::move(call)});
  waiting->timer.expires_after(duration_of(seconds));
  waiting->timer.async_wait([there = std::weak_ptr(waiting)](const std::error_code& error) {
    if (const auto due = there.lock(); due && !error)
      std::exchange(due->call, nullptr)();  // the callback may own the timer
  });
  return waiting;
}

double Loop::now() const {
  return seconds_now();
}

// Outlives the Wakeup while Asio holds a handler.
struct Wakeup::Core {
  std::function<void()> task;  // accessed only on the loop thread
  std::atomic<bool> sent{false};
  std::pmr::unsynchronized_pool_resource memory;  // serves one handler at a time
};

struct Wakeup::Sent {
  using allocator_type = std::pmr::polymorphic_allocator<std::byte>;  // NOLINT(readability-identifier-naming)
  [[nodiscard]] allocator_type get_allocator() const noexcept { return &core->memory; }
  void operator()() const {
    core->sent = false;
    if (core->task) core->task();
  }

  std::shared_ptr<Core> core;
};

Wakeup::Wakeup(Loop& loop, std::function<void()> task) : loop_(loop), core_(std::make_shared<Core>()) {
  core_->task = std::move(task);
}

Wakeup::~Wakeup() {
  core_->task = nullptr;
}

void Wakeup::send() {
  if (!core_->sent.exchange(true)) asio::post(loop_.context(), Sent{core_});
}

}  // namespace tacit::tcp
