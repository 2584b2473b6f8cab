// Resynchronization after a membership change. Each generation of a run starts from the state that the
// surviving ranks bring from the previous one.
#pragma once

#include <functional>
#include <vector>

#include "base/memory_archive.h"
#include "method/node.h"
#include "session/log_record.h"
#include "session/state_file.h"

namespace tacit {

class Resync;

// Collects membership changes until they are written to the run's log.
class MembershipLog {
 public:
  // `is_joining`: this process has joined with the change.
  void add(MembershipChange change, bool is_joining);
  // Returns the record to log before training continues from `step`. It includes the changes of generations
  // that no rank has completed.
  [[nodiscard]] MembershipChange make_record(const Resync& resync, long step);
  // Marks the current generation's resynchronization as complete.
  void complete();
  // Returns the last generation whose resynchronization completed, or 0 if this process has just joined.
  [[nodiscard]] long completed() const { return completed_; }

 private:
  std::vector<MembershipChange> pending_;  // since `completed_`
  long completed_ = 1;
};

// The state that a rank takes from one generation to the next.
struct MemberState {
  // The point at which a generation was interrupted; see `Engine::progress`.
  struct Interruption {
    long generation = 0, progress = 0;
  };

  MemoryArchive archive;  // empty for a joining rank
  Interruption last,
      previous;  // in the last generation in which all ranks reported theirs, and in the one it started from
  MembershipLog* log = nullptr;  // null in the first generation
  bool joined = false;           // and has not been resynchronized yet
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
    // Optional. Called with the step to continue from, once all ranks have reported and before any can
    // continue, so that the change is logged even if this rank fails next.
    std::function<void(const Resync& self, long step)> on_reported;
  };
  Resync(const Method& method, Node& node, Engine& engine, Local local);

  // Completes the open round and starts the next. Returns false if there is none.
  bool next(long step);
  // Once all ranks have reported, the next two functions return the last generation that any of them
  // completed and the point at which each was interrupted in it.
  [[nodiscard]] bool have_reported() const { return round_ > 1; }
  [[nodiscard]] long interrupted_generation() const;
  [[nodiscard]] std::vector<long> progress_by_rank() const;

 private:
  enum Field : std::size_t {
    has_model,
    global_rounds,
    completed_steps,
    completed,
    last_generation,
    last_progress,
    previous_generation,
    previous_progress,
    num_fields
  };

  [[nodiscard]] double field(std::size_t rank, Field which) const {
    return fields_[rank * num_fields + which];
  }
  [[nodiscard]] std::size_t size() const { return static_cast<std::size_t>(engine_.size()); }
  // Returns whether `rank` has a model and no rank has completed more global rounds.
  [[nodiscard]] bool is_up_to_date(std::size_t rank) const {
    return field(rank, has_model) > 0 && field(rank, global_rounds) == max_rounds_;
  }
  void read_fields();
  bool average(std::size_t index);

  const Method& method_;
  Node& node_;
  Engine& engine_;
  const Local local_;
  std::vector<double> fields_, common_scalars_;
  double max_rounds_ = 0;
  std::size_t leader_ = 0;
  std::vector<Buffer> to_average_;  // averaged one at a time
  Buffer model_buffers_;
  std::size_t round_ = 0;
  Request request_;
};

}  // namespace tacit
