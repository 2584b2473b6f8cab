// What a node says in which step, and what a method costs: foreseen from a schedule, without any vector.
#pragma once

#include <cstddef>
#include <string>
#include <utility>
#include <vector>

#include "method/method.h"
#include "method/round_schedule.h"

namespace tacit {

// One round on the network.
struct Meeting {
  enum class Way : unsigned char {
    mean,    // successive ranks average a vector
    gather,  // successive ranks hear a message from each other
    gossip,  // neighbours of a graph hear a message
  };
  Way way = Way::mean;
  double bytes = 0;        // of the vector, or of one message
  double beside = 0;       // bytes of the doubles that travel with it
  int members = 1;         // of a mean or a gather
  long round = 0;          // of the graph
  double ahead = 0;        // share of the step's arithmetic that is still to come when it leaves
  bool in_flight = false;  // heard in a later step
  bool follows = false;    // begins once those before it have been heard
};

// Of one step, in the order in which it happens.
struct Meetings {
  std::vector<Meeting> gradients;  // one after the other, before the update
  bool lands = false;              // what is in flight is heard now, before anything else is said
  std::vector<Meeting> models;     // said together, then heard
};

struct TimetableSettings {
  Horizon horizon;
  bool mass = false;   // whether push-sum's mass travels
  bool early = false;  // whether gradients leave while others are computed
};

// Of a node since the run began, mean over nodes: schedules may go by it.
struct Clocks {
  double computed_s = 0, waited_s = 0;
  double wait_share = 0;  // of the previous step alone: see wait_share.h
};

class Timetable {
 public:
  // `method` must outlive it.
  Timetable(const Method& method, const Layout& layout, const TimetableSettings& settings);

  // Of every step once, in order, when it has been computed; valid until the next call.
  const Meetings& at(long step, const Clocks& clocks = {});
  // What is left to hear and to say at the end of a run.
  const Meetings& end();

 private:
  void add_mean(std::vector<Meeting>& meetings, const Codec& codec, const Layout& layout, Meeting like) const;
  void add_early(const Codec& codec);
  void add_gradients(Due due);
  void add_average(const StepRounds& rounds);
  void add_gossip(long step);
  void read(const Clocks& clocks, long step);
  void learn(long step);

  const Method& method_;
  const Layout layout_;
  const TimetableSettings settings_;
  const std::vector<Fragment> fragments_;
  const double dense_, gradient_scalars_;  // bytes
  RoundSchedule round_schedule_;
  bool average_flies_ = false;
  long read_ = -1;         // the step of the last average
  Clocks then_;            // and what clocks said
  Clocks told_;            // beside it: of a step, and in all since the one before
  bool timed_ = false;     // whether the previous step measured the network
  double wait_share_ = 0;  // the last measurement, until a round sends it
  Meetings now_;
};

// Of one node, mean over nodes and over the first steps of the run, without the doubles beside messages.
struct Footprint {
  std::vector<std::pair<std::string, std::size_t>> buffers;  // name, bytes
  std::size_t bytes = 0;                                     // of all buffers
  double messages_per_step = 0;
  double bytes_per_step = 0;
  double averaged = 0;  // share of the steps that end in a global average of models
  long period = 0;      // steps between global averages at the start; 0: none
};

// Follows the schedule and the graph as a run would, without any vector.
Footprint footprint(const Method& method, const Layout& layout, int nodes, const Horizon& horizon);

}  // namespace tacit
