#pragma once

#include <atomic>
#include <cstddef>
#include <exception>
#include <thread>
#include <vector>

namespace tacit {

// Calls body(index, thread) for each index below `count`, on up to `threads` threads. The caller is thread 0.
// If a call throws, the exception is rethrown once all threads have finished.
template <class Body>
void parallel_for(std::size_t count, std::size_t threads, const Body& body) {
  if (threads <= 1) {
    for (std::size_t index = 0; index < count; ++index) body(index, 0);
    return;
  }
  std::atomic<std::size_t> next = 0;
  std::vector<std::exception_ptr> errors(threads);
  const auto work = [&](std::size_t thread) {
    try {
      for (std::size_t index = next++; index < count; index = next++) body(index, thread);
    } catch (...) {
      errors[thread] = std::current_exception();
    }
  };
  std::vector<std::jthread> helpers;
  helpers.reserve(threads);
  try {
    for (std::size_t thread = 1; thread < threads; ++thread) helpers.emplace_back(work, thread);
  } catch (const std::exception&) {  // NOLINT(bugprone-empty-catch): fewer threads do the work
  }
  work(0);
  helpers.clear();
  for (const std::exception_ptr& error : errors) {
    if (error) std::rethrow_exception(error);
  }
}

}  // namespace tacit
