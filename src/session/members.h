// How a run goes on where members of its job go and come: in generations, each of which begins with what
// those who are there have brought.
#pragma once

#include <functional>
#include <vector>

#include "base/memory_archive.h"
#include "method/node.h"
#include "session/sample.h"
#include "session/state_file.h"

namespace tacit {

class Gathering;

// What has become of the members, for the record of the run.
class News {
 public:
  // `is_new`: this process has come with it.
  void add(MemberChange change, bool is_new);
  // What is to be written down before anybody goes on from this step. Generations that nobody has completed
  // are told with the next one.
  [[nodiscard]] MemberChange tell(const Gathering& gathering, long step);
  // All have gathered.
  void complete();
  // The last generation in which they had; 0: this process has just come.
  [[nodiscard]] long completed() const { return completed_; }

 private:
  std::vector<MemberChange> since_;  // then
  long completed_ = 1;
};

// What a member takes from one generation to the next.
struct CarriedState {
  // Where it was cut off, by Engine::place.
  struct Cut {
    long generation = 0, place = 0;
  };

  MemoryArchive archive;  // empty: it is new
  Cut last,
      before;  // in the last generation in which all had told theirs, and in the one from which that began
  News* news = nullptr;  // null in the first generation
  bool joined = false;   // and has not been with the others yet
};

// The first rounds of a generation. Its members may have been cut off in different steps, one may have ended
// a round that another has not, and some are new. All go on from the furthest step, with the schedule as it
// was there. Models that must not differ then are averaged over those who had been in most rounds with
// everybody; the others only listen.
class Gathering {
 public:
  struct Mine {
    CarriedState& carried;
    State common;  // what is to be the same on all
    Vec of_task;   // what the task carries from step to step
    // Is called, if it is set, once all have told where each was cut off, with the step from which they go
    // on, and before the others can: what is to be known of this generation outlives who says it.
    std::function<void(const Gathering& self, long step)> told;
  };
  Gathering(const Method& method, Node& node, Engine& engine, Mine mine);

  // Ends the round that is open and opens the next one; false once there is none.
  bool next(long step);
  // Once all have told it: the last generation that any of them has completed, and where each was cut off in
  // it.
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
  // Whether nobody has been in more rounds with everybody.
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
  std::vector<Buffer> unlike_;  // are averaged, one after the other
  Buffer of_task_;
  std::size_t round_ = 0;
  Request request_;
};

}  // namespace tacit
