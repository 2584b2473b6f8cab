// Transfers a job's shared model to a joining site while rounds keep changing it. See "Joining" in
// docs/reference/sites.md.
//
// The source sends each round, and between rounds the current values of some chunks. The receiver applies
// both in that order, so all chunks that it has are of one version, and any site whose log contains that
// version can continue the transfer. The chunks' checksums show which are missing, and in the end verify the
// model.
#pragma once

#include <functional>
#include <limits>

#include "backends/peer_connection.h"
#include "method/shared_state.h"

namespace tacit {

// A site's end of a transfer.
struct TransferSite {
  SharedState* state;           // a source without one refuses all requests
  std::uint64_t settings_hash;  // must be equal on both ends
  std::function<double()> now;
};

// Serves one joining site.
class ModelUpload {
 public:
  ModelUpload(TransferSite site, std::unique_ptr<PeerConnection> connection);

  // Continues without waiting. Call it after each round, and never in a pass. Returns false once it has
  // ended.
  bool advance();
  // See ModelStorage::joining_bytes_per_s.
  [[nodiscard]] std::optional<double> bytes_per_s() const;
  // Returns whether the transfer is about to complete, so that a finished job should wait for it.
  [[nodiscard]] bool is_almost_done() const;
  // Waits briefly until the joining site has learned that it is too late.
  void report_end_of_job();

 private:
  enum class Stage : unsigned char { copying, verifying, catching_up, following };
  struct Interval {
    double begin_s;
    std::size_t logged_bytes = 0, received_bytes = 0;
  };

  void handle(ByteView message);
  void send(Bytes message);
  [[nodiscard]] bool send_next();
  void split_round(ByteView round);
  void measure_rate();
  void skip_long_backlog();
  void check_pace();
  void give_up(Bytes message);

  TransferSite site_;
  std::unique_ptr<PeerConnection> connection_;
  std::optional<std::uint64_t> queued_;  // the version after the backlog, while the site is served
  std::deque<std::shared_ptr<const Bytes>> backlog_;  // of rounds
  std::deque<Bytes> parts_;                           // of the round that is being sent
  std::deque<std::size_t> wanted_;                    // chunks, in order
  std::size_t end_ = 0;                               // of the elements that the receiver may have
  Stage stage_ = Stage::copying;
  std::size_t chunk_bytes_ = 0, logged_bytes_ = 0, unconfirmed_bytes_ = 0, window_bytes_ = 0;
  bool was_full_ = false;  // the window, after the last call
  double bytes_per_s_ = std::numeric_limits<double>::infinity();
  double last_message_s_ = 0;
  Interval busy_;  // since all messages were last confirmed
  Interval interval_ = busy_;
  int slow_intervals_ = 0;  // in a row
};

// Replaces the shared model of a joining site, once the new one is complete and verified.
class ModelDownload {
 public:
  struct Progress {
    std::size_t received_bytes = 0, missing_bytes = 0;
  };
  // Connects to a site of the job. Throws Error of kind `timeout` if that fails.
  using Connect = std::function<std::unique_ptr<PeerConnection>()>;

  explicit ModelDownload(TransferSite site);

  // Handles the next message, if that arrives within `timeout_s`. Returns false once the site has the job's
  // model, or if the source refuses: the site's own model is more advanced or incompatible, or Resync will
  // send the job's. Throws Error if the site cannot catch up.
  [[nodiscard]] bool advance(const Connect& connect, double timeout_s);
  // Advances until the site has caught up. Calls `poll` regularly.
  void run(const Connect& connect, const std::function<void(const Progress&)>& poll);
  // Applies the rounds that have arrived since.
  void apply_rounds();

 private:
  enum class State : unsigned char { downloading, verified, done };

  void request();
  bool receive(double timeout_s);
  void handle(ByteView message);
  void compare(ByteView checksums);
  // Returns the new model. It starts as a copy of the site's own.
  Buffer model();

  TransferSite site_;
  std::unique_ptr<PeerConnection> connection_;
  State state_ = State::downloading;
  std::vector<float> model_;
  ModelVersion version_;
  std::deque<std::size_t> wanted_;
  Bytes round_;              // its parts so far
  std::vector<Bytes> held_;  // messages
  double held_s_ = 0;
  double last_message_s_ = 0;
  Progress progress_;
  std::size_t round_bytes_ = 0;  // of the last one
  int failures_ = 0, corruptions_ = 0;
  bool has_compared_ = false;  // on this connection
};

}  // namespace tacit
