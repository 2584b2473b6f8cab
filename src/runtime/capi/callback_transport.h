#pragma once

#include <condition_variable>
#include <deque>
#include <mutex>
#include <optional>
#include <thread>

#include "backends/position.h"
#include "backends/transport.h"
#include "tacit/device.h"

namespace tacit {

// A Transport over the caller's blocking sends and receives, with one thread per peer for each. Frames are
// copies, so the callbacks never access the memory of an engine. Thread-safe.
class CallbackTransport final : public Transport {
 public:
  explicit CallbackTransport(const tacit_network& network);
  // Disconnects from all peers, and joins the threads.
  ~CallbackTransport() override;

  std::size_t chunk_size() const override { return std::size_t{1} << 22; }
  bool has_async_progress() const override { return true; }
  void attach(TransportObserver* observer) override;
  void send(const SendOp& op) override;
  void receive(const ReceiveOp& op) override;
  bool wait(const std::atomic<int>& pending, double seconds) override;
  std::string describe_others() const override { return "unknown"; }
  const Member& member(int rank) const override { return members.at(static_cast<std::size_t>(rank)); }

  // Send to all peers, outside of any round. abort() also makes the waits of all ranks throw `reason`.
  void send_text(const std::string& text) { send_to_all({.kind = Kind::text}, text); }
  void send_position(const Position& own) { send_to_all({.kind = Kind::position, .position = own}, ""); }
  void abort(const std::string& reason);
  // Returns a peer's next text, or nothing after `seconds`. Throws like wait().
  std::optional<std::string> receive_text(int rank, double seconds);
  Position position_of(int rank);
  // Returns the rank that has caused the first failure, or -1.
  int failed_rank();

  std::vector<Member> members;  // by rank, for error messages

 private:
  enum class Kind : int { data, text, position, abort, close };
  struct Header {
    Kind kind;
    long engine = 0;  // the number of the sender's engine
    Tag tag = {};
    ByteRange range = {};
    Position position = {};
    std::size_t body_bytes = 0;
  };
  struct Frame {
    Header header;
    std::string body;  // of data: the scalars, if the range starts at 0, and then that part of the payload
    // That part, until the sender's thread copies it to the body, or its engine is detached.
    std::span<const std::byte> payload = {};

    void copy_payload();
  };
  struct Expected {
    ReceiveOp op;
    std::size_t received = 0;
  };
  struct Peer {
    int rank = 0;
    std::deque<Frame> outgoing, arrived;
    std::deque<Expected> expected;
    std::deque<std::string> texts;
    Position position;
    bool has_closed = false;
  };

  void send_to_all(const Header& header, const std::string& body);
  void run_sender(Peer& peer);
  void run_receiver(Peer& peer);
  // The following functions require `mutex_`.
  void deliver();
  bool deliver_one(Peer& peer);
  [[noreturn]] void fail_lost() const;
  void set_failure(int rank, const std::string& reason);

  const tacit_network network_;
  std::recursive_mutex mutex_;  // the observer sends and receives
  std::condition_variable_any changed_;
  std::vector<Peer> peers_;  // by rank; this rank's entry is unused
  TransportObserver* observer_ = nullptr;
  long engine_ = 0;
  bool is_in_observer_ = false;
  std::string failure_;
  int failed_rank_ = -1;
  std::size_t finished_threads_ = 0;
  std::vector<std::jthread> threads_;
};

}  // namespace tacit
