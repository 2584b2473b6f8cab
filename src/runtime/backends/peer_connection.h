#pragma once

#include <cstddef>
#include <optional>
#include <vector>

namespace tacit {

// Carries messages between two sites, in order and independently of the job's membership.
class PeerConnection {
 public:
  // Closes the connection, and drops any unsent messages.
  virtual ~PeerConnection() = default;
  // Queues a message without waiting.
  virtual void send(std::vector<std::byte> message) = 0;
  virtual std::optional<std::vector<std::byte>> receive(double timeout_s) = 0;
  // Returns false once no more messages can be received.
  [[nodiscard]] virtual bool is_open() const = 0;
};

}  // namespace tacit
