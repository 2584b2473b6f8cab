// Resynchronization after a membership change. Each generation of a run starts from the state that the
// surviving ranks bring from the previous one.
#pragma once

#include <functional>
#include <tuple>
#include <vector>

#include "base/error.h"
#include "base/memory_archive.h"
#include "files/log_record.h"
#include "files/state_file.h"
#include "method/node.h"

namespace tacit {

// The membership changes that a process has not yet written to the run's log.
struct MembershipLog {
  long completed = 1;  // last generation whose resynchronization completed; 0 if this process has just joined
  std::vector<MembershipChange> pending;  // since then

  // Marks the resynchronization of the current generation as complete.
  void complete() { completed = std::exchange(pending, {}).back().generation; }
};

// The state that a rank takes from one generation to the next.
struct MemberState {
  // The point at which a generation was interrupted; see Engine::progress. Doubles, because it is
  // all-reduced.
  struct Interruption {
    double generation = 0, progress = 0;
  };

  MemoryArchive archive;                     // empty for a joining rank
  DetachedBuffers buffers;                   // likewise
  std::optional<Node::OpenAverage> average;  // to repeat before its step ends
  Interruption last;                         // of the last generation in which all ranks sent their reports
  Interruption previous;                     // of the generation that `last` started from
  MembershipLog* log = nullptr;              // null in the first generation
  bool joined = false;                       // has joined and has not been resynchronized yet
};

// The first rounds of a generation. Its ranks may have been interrupted in different steps, may differ in the
// rounds they completed, or may be new. All continue from the furthest step and its schedule state. If their
// models may differ, they are averaged over the ranks that completed the most global rounds; the other ranks
// take part with weight zero.
class Resync {
 public:
  struct Local {
    MemberState& state;
    StateVisitor common;  // serializes the state that must be equal on all ranks
    Vec model_buffers;
    // Optional. Called with the record to log, once all ranks have reported and before any can continue, so
    // that the change is logged even if this rank fails next.
    std::function<void(const MembershipChange&)> on_reported;
  };
  Resync(const MethodConfig& method, Node& node, Engine& engine, Local local);

  // Completes the open round and starts the next. Returns false if there is none.
  bool next(long step);
  // Returns whether the reports of all ranks have arrived.
  [[nodiscard]] bool have_reported() const { return round_ > 1; }

 private:
  // What each rank sends in the first round.
  struct ResyncReport {
    double has_model = 0, global_rounds = 0, step = 0, completed_generation = 0;
    double common_scalars = 0;  // their number, which a period rule may vary
    MemberState::Interruption last, previous;
  };

  // Orders the ranks' models by how advanced they are.
  [[nodiscard]] static auto precedence(const ResyncReport& report) {
    return std::tuple(report.has_model, report.global_rounds);
  }
  [[nodiscard]] bool is_up_to_date(const ResyncReport& report) const {
    return precedence(report) == precedence(*newest_);
  }
  void post(Buffer buffer, std::span<double> scalars, double weight = 1);
  void read_reports();
  [[nodiscard]] MembershipChange make_record(double interrupted_generation, double step) const;
  bool average(std::size_t index);

  const MethodConfig& method_;
  Node& node_;
  Engine& engine_;
  const Local local_;
  std::vector<ResyncReport> reports_;  // by rank
  ResyncReport& own_;
  std::vector<double> report_scalars_, common_scalars_;  // all-reduce buffers
  const ResyncReport* newest_ = nullptr;                 // of the highest precedence
  std::vector<Buffer> to_average_;                       // averaged one at a time
  Buffer model_buffers_;
  std::size_t round_ = 0;
  Request request_;
};

}  // namespace tacit
