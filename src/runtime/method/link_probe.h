#pragma once

#include <array>

#include "method/node_context.h"

namespace tacit {

// Measures the link for a schedule with all-reduces of growing size. It stops as soon as bandwidth dominates
// their time, so it costs a few steps and round trips on any link.
//
// Each probe is followed by an all-reduce of scalars, which shares its time, aligns the ranks for the next
// probe and measures the latency. Early ranks also wait for late ones, so only the shortest times count.
class LinkProbe {
 public:
  explicit LinkProbe(NodeContext& node) : node_(node) {}

  // Starts measuring, after the batch of the current step.
  void open();
  // Completes one all-reduce and starts the next. Returns true once the schedule has received the result.
  bool close();

  [[nodiscard]] bool is_open() const { return status_.open; }
  [[nodiscard]] bool must_wait() const { return status_.sent_in(node_.phase); }

 private:
  enum Scalar : unsigned char { step_term, latency_term, probe_term };

  void post(Buffer buffer, std::span<double> scalars);
  // Reads the shared times. Returns the elements of the next probe, or 0 if the last one was conclusive.
  std::size_t next_size();
  void report();

  NodeContext& node_;
  RoundStatus status_;
  Request request_;
  long count_ = 0;  // all-reduces so far
  double posted_s_ = 0;
  Buffer scratch_;
  DetachedBuffer own_scratch_;  // if the node has no residual; only the pages of the probes are touched
  std::size_t size_ = 0;        // of the last probe
  bool is_sharing_ = false;     // the open all-reduce carries `scalars_`
  int repeats_ = 0;
  std::array<double, 3> scalars_{};
  double own_latency_s_ = 0;
  double step_s_ = 0, latency_s_ = 0, probe_s_ = 0;  // identical on all ranks
};

}  // namespace tacit
