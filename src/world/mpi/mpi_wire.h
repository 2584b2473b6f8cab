// The MPI transport and its wait loop.
#pragma once

#include <condition_variable>
#include <functional>
#include <thread>
#include <vector>

#include "world/mpi/status_table.h"
#include "world/wire.h"

namespace tacit::mpi {

// Hints to the CPU that this thread is spinning, which frees resources for its sibling hyperthread.
inline void pause() {
#if defined(__x86_64__) || defined(__i386__)
  __builtin_ia32_pause();
#endif
}

// Sends a header for each chunk of a payload. A short chunk is inlined in the header message. A long chunk is
// received directly into its destination once the matching receive is posted. Progress is made by waiting
// threads and by a background thread that polls every 100 us while messages are in flight and also sends
// heartbeats.
class MpiWire final : public Wire {
 public:
  MpiWire(const Processes& processes, StatusTable& ranks);
  ~MpiWire() override;

  [[nodiscard]] std::size_t piece() const override { return std::size_t{1} << 20; }
  void attach(Listener* listener) override;
  void send(const Sending& sending) override;
  void receive(const Receiving& receiving) override;
  bool wait(const std::atomic<int>& pending, double seconds) override {
    return wait([&] { return pending.load() == 0; }, seconds);
  }
  void publish(const Status& status) override { ranks_.publish(status); }
  [[nodiscard]] std::string others() const override { return ranks_.others(); }
  [[nodiscard]] double moved_elsewhere() const override { return ranks_.moved(); }
  [[nodiscard]] const Member& member(int rank) const override {
    return processes_.members[static_cast<std::size_t>(rank)];
  }

  // Waits for an arbitrary condition that depends on other ranks.
  bool wait(const std::function<bool()>& over, double seconds);
  // Returns false only if no rank has transferred any data for `timeout_s`.
  bool wait_while_moving(const std::function<bool()>& over, double timeout_s);
  // Returns true if any send or receive is outstanding.
  [[nodiscard]] bool busy() const { return busy_; }
  // Sets how long a wait tolerates missing heartbeats from a rank.
  void allow_silence(double seconds) { silence_s_ = seconds; }
  // Stops sending this rank's heartbeats.
  void end_news() { tells_news_ = false; }

 private:
  struct Header {
    Tag tag;
    std::size_t first, last, total;  // bytes [first, last) of a payload of `total` bytes
    int number;                      // MPI tag of a long chunk
  };
  // The state associated with an MPI request.
  struct Transfer {
    int peer;
    bool incoming;
    Header header;
    std::vector<std::byte> text;  // header, scalars (first chunk only), inline chunk; empty for a long chunk
  };
  struct Awaited {
    Receiving what;
    std::size_t announced;  // bytes whose headers have arrived
  };

  void run();
  void move();
  template <class Work>
  void work(const Work& work);
  [[nodiscard]] std::vector<std::byte> text_of(const Header& header);
  void post(Transfer transfer, std::span<std::byte> memory, int number);
  void post(int peer, const Header& header, std::vector<std::byte> text);
  void take_headers();
  void finish_requests();
  bool match(Transfer& announced);
  void tell(int peer, bool incoming, const Header& piece);
  void tell_news();

  const Processes& processes_;
  StatusTable& ranks_;
  Listener* listener_ = nullptr;
  std::vector<MPI_Request> requests_;
  std::vector<Transfer> transfers_;            // parallel to `requests_`
  std::vector<Transfer> announced_;            // headers without a matching receive
  std::vector<Awaited> awaited_;               // receives with outstanding headers
  std::vector<std::vector<std::byte>> texts_;  // reusable packet buffers
  int number_ = 0;                             // tag of the last long chunk
  int hop_ = 1;                                // offset of the last heartbeat's destination
  double next_news_s_ = 0;
  std::atomic<double> moved_{0};
  std::atomic<bool> busy_{false}, tells_news_{true}, over_{false};
  std::atomic<double> silence_s_{10};
  std::mutex sleep_;
  std::condition_variable wake_;
  std::thread thread_;
};

}  // namespace tacit::mpi
