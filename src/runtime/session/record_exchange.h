// The point between two steps at which a job of sites makes its decisions.
#pragma once

#include <array>
#include <deque>
#include <vector>

#include "backends/backend.h"
#include "session/load_balancer.h"
#include "session/step_record.h"

namespace tacit {

// Gives all sites the same StepRecord for each step. When one record takes effect, the coordinator sends the
// next, and the other sites send the reports for the one after that. Both travel while the steps compute, so
// only the first record after a membership change costs a round trip. Lives as long as one engine.
class RecordExchange {
 public:
  // The references must outlive the exchange.
  RecordExchange(Backend& backend, Engine& engine);

  [[nodiscard]] const StepRecord& record() const { return current_; }
  // Returns whether `step` needs a new record.
  [[nodiscard]] bool is_due(long step) const { return step >= end_step_; }

  // Sets this site's state and batch for the following reports.
  void set_report(const StepReport& report) { own_ = report; }
  // Sets the plan that this site announces if it is the coordinator.
  void propose(const std::optional<RoundPlan>& plan) { proposed_plan_ = plan; }
  // Adds the time in which this site has computed its part of a step.
  void add_step_time(double seconds);

  // Waits for the last messages, and sends the next ones. Call it once per phase while a record is due. A
  // round may stay in flight for `delay` steps, and these messages queue behind it.
  void advance(long step, long delay);
  // Waits for the last messages.
  void finish();

 private:
  enum class Stage : unsigned char {
    idle,        // nothing is in flight
    reporting,   // the first reports are
    announcing,  // a record is
  };
  struct Slot {
    std::vector<std::byte> message;
    Request request;
  };

  [[nodiscard]] bool is_coordinator() const { return engine_.rank() == coordinator_; }
  [[nodiscard]] StepReport own_report() const;
  void measure_pace(long step);
  void decide(long step, long delay);
  void reproduce_decision();
  void send(long step);
  void receive();

  Backend& backend_;
  Engine& engine_;
  const int coordinator_;
  std::vector<int> peers_;
  std::array<Slot, 2> slots_;  // the latest first
  long sent_step_ = -1;
  int exchanges_ = 0;  // earlier ones before that step
  Stage stage_ = Stage::idle;

  StepRecord current_, next_;
  long end_step_ = 0;  // of the current record
  StepReport own_;
  std::deque<double> speeds_;  // in the latest steps

  // The inputs of the coordinator's decisions.
  std::vector<StepReport> reports_;  // by rank
  std::optional<RoundPlan> proposed_plan_;
  LoadBalancer balancer_;
  double begin_s_ = 0;                   // of the current record
  std::array<double, 2> steps_per_s_{};  // under the last records
};

}  // namespace tacit
