// Wraps the caller's network callbacks. Sends and receives are queued, then posted as one batch.
#pragma once

#include <cstddef>
#include <span>
#include <string>
#include <vector>

#include "kernels/buffer.h"
#include "kernels/dtype.h"
#include "tacit/device.h"

namespace tacit {

class NetworkCallbacks {
 public:
  explicit NetworkCallbacks(const tacit_network& network);
  [[nodiscard]] int rank() const { return network_.rank; }
  [[nodiscard]] int size() const { return network_.size; }

  // Queue a transfer of a device buffer, whose values have been rounded to `type`, or of host bytes. Empty
  // transfers are dropped. The memory must stay valid until `wait` returns.
  void send(int peer, Buffer buffer, DType type = DType::float32);
  void send(int peer, std::span<const std::byte> bytes);
  void receive(int peer, Buffer buffer, DType type = DType::float32);
  void receive(int peer, std::span<std::byte> bytes);
  // Posts the queued transfers under a tag that is not in use on this rank.
  void post(int tag);
  void wait(int tag) const;
  // Returns whether transfers progress in the background.
  [[nodiscard]] bool can_poll() const { return network_.poll != nullptr; }
  // Returns the seconds since the transfers of `tag` completed, or a negative number. Requires can_poll().
  [[nodiscard]] double poll(int tag) const;
  [[nodiscard]] bool can_all_reduce() const { return network_.all_reduce != nullptr; }
  // Starts summing the buffer over all ranks. Requires can_all_reduce().
  void all_reduce(int tag, Buffer buffer, DType type) const;

  // Access the network's key-value store. Without one, `store` does nothing and `lookup` returns "".
  [[nodiscard]] bool has_store() const { return network_.store != nullptr; }
  void store(const std::string& key, const std::string& value) const;
  [[nodiscard]] std::string lookup(const std::string& key) const;
  // Makes `post` and `wait` throw `reason` on all ranks, if the network can abort. Thread-safe.
  void abort(const std::string& reason) const;

 private:
  [[noreturn]] void throw_failure(int result, const char* action) const;

  const tacit_network network_;
  std::vector<tacit_message> sent_, received_;
};

}  // namespace tacit
