// Resynchronization after a membership change. Each generation of a run starts from the state that the
// surviving ranks bring from the previous one.
#pragma once

#include <functional>
#include <vector>

#include "base/memory_archive.h"
#include "method/node.h"
#include "session/sample.h"
#include "session/state_file.h"

namespace tacit {

class Gathering;

// Collects membership changes until they are written to the run's log.
class News {
 public:
  // `is_joining`: this process has joined with the change.
  void add(MemberChange change, bool is_new);
  // Returns the record to log before training continues from `step`. It includes the changes of generations
  // that no rank has completed.
  [[nodiscard]] MemberChange tell(const Gathering& gathering, long step);
  // Marks the current generation's resynchronization as complete.
  void complete();
  // Returns the last generation whose resynchronization completed, or 0 if this process has just joined.
  [[nodiscard]] long completed() const { return completed_; }

 private:
  std::vector<MemberChange> since_;  // since `completed_`
  long completed_ = 1;
};

// The state that a rank takes from one generation to the next.
struct CarriedState {
  // The point at which a generation was interrupted; see `Engine::place`.
  struct Cut {
    long generation = 0, place = 0;
  };

  MemoryArchive archive;  // empty for a joining rank
  Cut last,
      before;  // in the last generation in which all ranks reported theirs, and in the one it started from
  News* news = nullptr;  // null in the first generation
  bool joined = false;   // and has not been resynchronized yet
};

// The first rounds of a generation. Its ranks may have been interrupted in different steps, may differ in the
// rounds they completed, or may be new. All continue from the furthest step and its schedule state. If their
// models may differ, they are averaged over the ranks that completed the most global rounds; the other ranks
// take part with weight zero.
class Gathering {
 public:
  struct Mine {
    CarriedState& carried;
    State common;  // serializes the state that must be equal on all ranks
    Vec of_task;
    // Optional. Called with the step to continue from, once all ranks have reported and before any can
    // continue, so that the change is logged even if this rank fails next.
    std::function<void(const Gathering& self, long step)> told;
  };
  Gathering(const Method& method, Node& node, Engine& engine, Mine mine);

  // Completes the open round and starts the next. Returns false if there is none.
  bool next(long step);
  // Once all ranks have reported, the next two functions return the last generation that any of them
  // completed and the point at which each was interrupted in it.
  [[nodiscard]] bool have_told() const { return round_ > 1; }
  [[nodiscard]] long cut_in() const;
  [[nodiscard]] std::vector<long> places() const;

 private:
  enum Fact : std::size_t {
    knows,
    rounds,
    made,
    completed,
    last_cut_in,
    last_place,
    cut_before_in,
    place_before,
    facts
  };

  [[nodiscard]] double fact(std::size_t rank, Fact which) const { return facts_[rank * facts + which]; }
  [[nodiscard]] std::size_t size() const { return static_cast<std::size_t>(engine_.size()); }
  // Returns whether `rank` has a model and no rank has completed more global rounds.
  [[nodiscard]] bool leads(std::size_t rank) const {
    return fact(rank, knows) > 0 && fact(rank, rounds) == most_rounds_;
  }
  void read_facts();
  bool average(std::size_t number);

  const Method& method_;
  Node& node_;
  Engine& engine_;
  const Mine mine_;
  std::vector<double> facts_, numbers_;
  double most_rounds_ = 0;
  std::size_t leader_ = 0;
  std::vector<Buffer> unlike_;  // averaged one at a time
  Buffer of_task_;
  std::size_t round_ = 0;
  Request request_;
};

}  // namespace tacit
