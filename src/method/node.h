// A node applies a recipe to its own memory. It owns no thread, socket, clock or loop.
#pragma once

#include <algorithm>

#include "method/coded_mean.h"
#include "method/drift_watch.h"
#include "method/gossip.h"
#include "method/method.h"
#include "method/round.h"
#include "method/round_schedule.h"

namespace tacit {

// A step is a row of phases. In each the caller plays these in order, and stops where `must_wait` says so:
//   fill gradient() at model(), open_gradients | close_gradients, *_update, open_round | close_round
class Node {
 public:
  Node(const NodeSettings& settings, Engine& engine);

  // Where gradients are taken and models evaluated: the parameters, divided by the mass where one travels.
  Buffer model();
  [[nodiscard]] Buffer parameters() const { return buffers_.x; }
  [[nodiscard]] Buffer gradient() const { return buffers_.gradient; }
  void fetch(), give_back();  // where the model lives elsewhere: into its buffer, and back
  // To be called once the parameters have their first values; everything else is new at this step.
  void begin(long step = 0);
  // Takes the program's current model as the shared one and drops updates that refer to the previous one.
  // Called between steps on all ranks, which must hold the same model.
  void rebase();

  // Whether gradients may leave while others are computed; those of this step from `first` on are final.
  [[nodiscard]] bool sends_early() const;
  void complete_gradients(long step, std::size_t first);
  void open_gradients(const Batch& batch);
  // False if another phase of it has been opened.
  bool close_gradients();
  // Prepares gradient() for the optimizer. Returns false if the optimizer must skip this step.
  bool begin_update();
  // Runs the method's inner optimizer. A training script runs its own optimizer instead.
  void step_optimizer();
  // Follows every begin_update(). Throws Error if the parameters are no longer finite.
  void end_update();
  // Receives a round due back from flight, then opens what this step asks for.
  void open_round();
  // Receives and applies a round opened in this step. False if another phase of it has been opened.
  bool close_round();
  // At the end of a run: receives what is in flight, opens an average that waited. close_round ends it.
  void finish();

  // Whether what comes next reads what was sent in this very phase, so that the phase must end first.
  void begin_phase() { ++phase_; }
  [[nodiscard]] bool gradients_must_wait() const { return gradients_.fresh(phase_); }
  [[nodiscard]] bool open_must_wait() const {
    return (flight_.fresh(phase_) && rounds_.lands) || drift_.fresh(phase_);
  }
  [[nodiscard]] bool close_must_wait() const { return round_.fresh(phase_) || agreement_.fresh(phase_); }
  [[nodiscard]] bool finish_must_wait() const { return flight_.fresh(phase_) || drift_.fresh(phase_); }

  // This node's vote from now on; what all have heard in this step.
  void vote_stop() { votes_.stop = 1; }
  [[nodiscard]] const Votes& heard() const { return heard_; }
  [[nodiscard]] long averages() const { return averages_; }
  [[nodiscard]] const PeriodStep& period_change() const { return round_schedule_.change(); }
  [[nodiscard]] long dropped() const { return dropped_; }
  [[nodiscard]] long period() const { return round_schedule_.period(); }
  [[nodiscard]] double rate() const { return method_.rate(batch_.step, horizon_); }
  [[nodiscard]] double mass() const { return mass_; }

  // Between steps. Saving changes nothing: what is in flight is collected, unapplied, or kept as it left.
  void carry(Archive& archive);
  // From the state of a node with another recipe only what still means the same; after `begin`.
  void adopt(Archive& archive, const Kept& kept);
  // From one of another number of nodes, whose average model this one has: all that may be shared.
  void take_up(Archive& archive);

  // Where members have gone or come (method/regroup.cpp). What was under way comes to nothing: true if a step
  // had begun and counts as made.
  bool abandon();
  // Then, what goes on in a node that has begun: its own, and what is the same on all that have been in as
  // many rounds with everybody.
  void carry_own(Archive&archive), carry_common(Archive&archive);
  [[nodiscard]] long rounds_with_all() const { return rounds_with_all_; }
  // What all may average to hold the same, after which they have been in `rounds` together.
  [[nodiscard]] std::vector<Buffer> averageable();
  void agree_anew(long rounds);
  void optimizers_diverged() { round_schedule_.optimizers_diverged(); }

 private:
  [[nodiscard]] Group everyone() const { return {0, 1, engine_.size()}; }
  [[nodiscard]] StepKeys keys(Channel channel) const;
  void judge(const Batch& batch);
  UpdateCheck fetch(bool check);
  [[nodiscard]] bool program_averages() const {
    return storage_ != nullptr && storage_->averages_gradients();
  }
  [[nodiscard]] bool looks_at_gradient() const, touches_model() const;
  [[nodiscard]] CodedMean& gradient_mean();
  [[nodiscard]] Share gradient_share(double weight);
  // In an average of models: by the samples that it has learnt from since the last one. Among neighbours each
  // model holds something of the others', and all weigh alike, as they do where their spread counts. A
  // drained node goes on listening once what it learnt last has been said; where a mass travels, nobody's may
  // be left out.
  [[nodiscard]] double weight() const {
    const long long learnt = std::max(learnt_, (batch_.drained || rejected_) && !footing_.mass ? 0LL : 1LL);
    const bool alike = method_.gossips() || method_.recipe.groups > 1 || method_.schedule->wants_spread();
    return static_cast<double>(alike ? std::min(learnt, 1LL) : learnt);
  }
  void open_gossip(Round& round, Buffer sent);
  Buffer to_average();
  void open_average(Round& round, Buffer sent);
  void move_from(Buffer model, float sign);
  [[nodiscard]] Share average_share(Round& round, Buffer sent);
  void open_momentum(Round& round);
  bool close_average();
  void use_average(Round& round, Buffer agreed);
  [[nodiscard]] Agreed agreed_of(const Round& round, Buffer agreed) const;
  void observe_wait_share(double sum_of_terms);
  [[nodiscard]] CodedMean& mean_of(const Round& round) {
    return round.exact ? exact_mean_ : means_[round.fragment];
  }
  void merge(const Round& round);
  void unsay(const Round& round, Buffer model);
  [[nodiscard]] bool goes_on(const std::string& buffer) const;
  void depart(), collect(), arrive();
  void carry_flight(Archive& archive);
  void carry_sent(Archive& archive);
  void carry_coders(Archive& archive);
  void open_agreement();
  void apply_outer(const Fragment& fragment, Buffer agreed);
  void step_outer(const Fragment& fragment, Buffer agreed, Buffer sent = {});
  void settle_momentum(Round& round);
  [[noreturn]] void fail_not_finite(const std::string& what) const;

  const Method& method_;
  const Layout& layout_;
  const Horizon horizon_;
  Engine& engine_;
  const Ops& ops_;
  ModelStorage* const storage_;  // of the model; null: its buffer
  const double samples_;         // of a batch
  const Footing footing_;
  const std::vector<Fragment> fragments_;
  NodeBuffers buffers_;
  RoundSchedule round_schedule_;
  Gossip gossip_;
  Outbox gradients_out_, averages_out_;
  CodedMean gradients_mean_, exact_mean_;
  std::vector<CodedMean> means_;  // of each fragment of the model

  Batch batch_;
  StepRounds rounds_;           // of this step
  std::size_t departures_ = 0;  // rounds that left with a snapshot
  long long learnt_ = 0;        // samples, since the last average
  bool touched_ = false;        // the model that lives elsewhere is here, and goes back after the round
  bool rejected_ = false;       // this step's update was discarded
  bool usable_ = true;          // whether this step has a gradient to apply
  bool over_all_ = false;       // whether gradients are averaged over everyone in this step
  bool in_step_ = false;
  bool awaits_gradient_ = false;  // from before its first part has left
  // Rates: the highest so far; what to divide by, now and when the gradient's memory was last written.
  double highest_rate_ = 0, unit_ = 0, said_rate_ = 0;
  Votes votes_, heard_;
  Round gradients_, round_, agreement_, flight_;
  DriftWatch drift_;
  std::vector<Buffer> outer_parts_;
  long phase_ = 0, averages_ = 0, dropped_ = 0, state_began_ = 0, rounds_with_all_ = 0;
  double computed_s_ = 0, waited_s_ = 0, waited_before_s_ = 0, steps_timed_ = 0;  // since the last average
  double wait_term_ = 0;  // of the last timed step, until a round sends it: see wait_share.h
  double mass_ = 1, loss_sum_ = 0, loss_count_ = 0;
};

}  // namespace tacit
