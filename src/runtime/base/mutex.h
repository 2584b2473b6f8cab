// Mutexes whose rules the compiler checks.
//
// Mark each member that a mutex protects with TACIT_GUARDED_BY, and each function or lambda that expects the
// mutex to be locked with TACIT_REQUIRES. clang then rejects any other access. Other compilers ignore both.
// A plain std::mutex remains for what clang cannot express, such as one that only serves a condition
// variable.
#pragma once

#include <mutex>

#ifdef __clang__
#define TACIT_LOCK_ATTRIBUTE(attribute) __attribute__((attribute))
#else
#define TACIT_LOCK_ATTRIBUTE(attribute)
#endif

#define TACIT_GUARDED_BY(mutex) TACIT_LOCK_ATTRIBUTE(guarded_by(mutex))
#define TACIT_REQUIRES(mutex) TACIT_LOCK_ATTRIBUTE(requires_capability(mutex))

namespace tacit {

template <class Native>
class TACIT_LOCK_ATTRIBUTE(capability("mutex")) CheckedMutex {
 private:
  template <class>
  friend class CheckedLock;

  Native mutex_;
};

// Locks a mutex for its lifetime. It is a std::unique_lock, so that condition variables accept it.
template <class Native>
class TACIT_LOCK_ATTRIBUTE(scoped_lockable) CheckedLock : public std::unique_lock<Native> {
  using Base = std::unique_lock<Native>;

 public:
  explicit CheckedLock(CheckedMutex<Native>& mutex) TACIT_LOCK_ATTRIBUTE(acquire_capability(mutex))
      : Base(mutex.mutex_) {}
  CheckedLock(CheckedMutex<Native>& mutex, std::defer_lock_t defer)
      TACIT_LOCK_ATTRIBUTE(locks_excluded(mutex))
      : Base(mutex.mutex_, defer) {}
  // clang 14 ignores the attribute of a defaulted destructor.
  ~CheckedLock() TACIT_LOCK_ATTRIBUTE(release_capability()) {}  // NOLINT(modernize-use-equals-default)
  CheckedLock(const CheckedLock&) = delete;
  CheckedLock& operator=(const CheckedLock&) = delete;

  void lock() TACIT_LOCK_ATTRIBUTE(acquire_capability()) { Base::lock(); }
  bool try_lock() TACIT_LOCK_ATTRIBUTE(try_acquire_capability(true)) { return Base::try_lock(); }
  void unlock() TACIT_LOCK_ATTRIBUTE(release_capability()) { Base::unlock(); }
};

using Mutex = CheckedMutex<std::mutex>;
using MutexLock = CheckedLock<std::mutex>;
using RecursiveMutex = CheckedMutex<std::recursive_mutex>;
using RecursiveLock = CheckedLock<std::recursive_mutex>;

}  // namespace tacit
