// The MPI transport and its wait loop.
#pragma once

#include <condition_variable>
#include <functional>
#include <thread>
#include <vector>

#include "backends/mpi/status_table.h"
#include "backends/transport.h"

namespace tacit::mpi {

// Hints to the CPU that this thread is spinning, which frees resources for its sibling hyperthread.
inline void cpu_relax() {
#if defined(__x86_64__) || defined(__i386__)
  __builtin_ia32_pause();
#endif
}

// Sends a header for each chunk of a payload. A short chunk is inlined in the header message. A long chunk is
// received directly into its destination once the matching receive is posted. Progress is made by waiting
// threads and by a background thread that polls every 100 us while messages are in flight and also sends
// heartbeats.
class MpiTransport final : public Transport {
 public:
  MpiTransport(const Processes& processes, StatusTable& status_table);

  [[nodiscard]] std::size_t chunk_size() const override { return std::size_t{1} << 20; }
  void attach(TransportObserver* observer) override;
  void send(const SendOp& op) override;
  void receive(const ReceiveOp& op) override;
  bool wait(const std::atomic<int>& pending, double seconds) override {
    return wait([&] { return pending.load() == 0; }, seconds);
  }
  void publish(const Status& status) override { status_table_.publish(status); }
  [[nodiscard]] std::string describe_others() const override { return status_table_.describe_others(); }
  [[nodiscard]] double peer_bytes_transferred() const override { return status_table_.bytes_transferred(); }
  [[nodiscard]] const Member& member(int rank) const override {
    return processes_.members[static_cast<std::size_t>(rank)];
  }

  // Waits for an arbitrary condition that depends on other ranks.
  bool wait(const std::function<bool()>& done, double seconds);
  // Returns false only if no rank has transferred any data for `timeout_s`.
  bool wait_with_progress(const std::function<bool()>& done, double timeout_s);
  // Returns true if any send or receive is outstanding.
  [[nodiscard]] bool busy() const { return busy_; }
  // Sets how long a wait tolerates missing heartbeats from a rank.
  void set_heartbeat_timeout(double seconds) { heartbeat_timeout_s_ = seconds; }
  void stop_heartbeats() { sends_heartbeats_ = false; }

 private:
  struct Header {
    Tag tag;
    std::size_t first, last, total;  // bytes [first, last) of a payload of `total` bytes
    int mpi_tag;                     // MPI tag of a long chunk
  };
  // The state associated with an MPI request.
  struct Transfer {
    int peer;
    bool incoming;
    Header header;
    std::vector<std::byte> packet;  // header, scalars (first chunk), inline chunk; empty for a long chunk
  };
  struct PostedReceive {
    ReceiveOp op;
    std::size_t matched_bytes;  // bytes whose headers have arrived
  };

  void run(const std::stop_token& stop);
  void poll();
  template <class Body>
  void run_guarded(const Body& body) TACIT_REQUIRES(processes_.mpi_mutex);
  [[nodiscard]] std::vector<std::byte> make_packet(const Header& header) TACIT_REQUIRES(processes_.mpi_mutex);
  void post(Transfer transfer, std::span<std::byte> long_chunk = {}) TACIT_REQUIRES(processes_.mpi_mutex);
  void receive_headers() TACIT_REQUIRES(processes_.mpi_mutex);
  void finish_requests() TACIT_REQUIRES(processes_.mpi_mutex);
  bool match(Transfer& unmatched) TACIT_REQUIRES(processes_.mpi_mutex);
  void notify(int peer, bool incoming, const Header& header) TACIT_REQUIRES(processes_.mpi_mutex);
  void send_heartbeat() TACIT_REQUIRES(processes_.mpi_mutex);

  const Processes& processes_;
  StatusTable& status_table_;
  TransportObserver* observer_ TACIT_GUARDED_BY(processes_.mpi_mutex) = nullptr;
  std::vector<MPI_Request> requests_ TACIT_GUARDED_BY(processes_.mpi_mutex);
  std::vector<Transfer> transfers_ TACIT_GUARDED_BY(processes_.mpi_mutex);  // parallel to `requests_`
  // Headers without a matching receive, and receives with outstanding headers.
  std::vector<Transfer> unmatched_ TACIT_GUARDED_BY(processes_.mpi_mutex);
  std::vector<PostedReceive> posted_receives_ TACIT_GUARDED_BY(processes_.mpi_mutex);
  std::vector<std::vector<std::byte>> free_packets_ TACIT_GUARDED_BY(processes_.mpi_mutex);
  int last_tag_ TACIT_GUARDED_BY(processes_.mpi_mutex) = 0;  // tag of the last long chunk
  int hop_ TACIT_GUARDED_BY(processes_.mpi_mutex) = 1;       // offset of the last heartbeat's destination
  double next_heartbeat_s_ TACIT_GUARDED_BY(processes_.mpi_mutex) = 0;
  std::atomic<double> bytes_transferred_{0};
  std::atomic<bool> busy_{false}, sends_heartbeats_{true};
  std::atomic<double> heartbeat_timeout_s_{10};
  std::mutex sleep_mutex_;
  std::condition_variable_any wake_;
  std::jthread thread_;  // last, so that it is joined first
};

}  // namespace tacit::mpi
