#include "session/record_exchange.h"

#include <algorithm>
#include <cmath>

#include "base/bytes.h"
#include "base/median.h"

namespace tacit {
namespace {

constexpr double record_duration_s = 0.5;  // longer than the latency of any link
constexpr double max_record_steps = 256;
constexpr std::size_t timed_steps = 9;

// A site whose batch is incompatible with the job's gets no part, because it fails when it reads the record.
// That check, `_check_batch` in python/tacit/torch/_sites/_site_job.py, must have the same condition.
std::vector<StepReport> without_other_batches(std::vector<StepReport> reports, const tacit_batch& job) {
  const auto is_divided = [](const tacit_batch& one) { return one.micro_batches > 1 || one.groups > 1; };
  for (StepReport& report : reports) {
    const tacit_batch& own = report.batch;
    const bool is_same = own.steps == job.steps && own.samples == job.samples && own.groups == job.groups;
    if (!is_same && (is_divided(own) || is_divided(job))) report.state = SiteState::leaving;
  }
  return reports;
}

}  // namespace

RecordExchange::RecordExchange(Backend& backend, Engine& engine)
    : backend_(backend),
      engine_(engine),
      coordinator_(backend.coordinator_rank()),
      reports_(static_cast<std::size_t>(engine.size())) {
  for (int rank = 0; rank < engine.size(); ++rank) {
    if (rank != engine.rank() && (is_coordinator() || rank == coordinator_)) peers_.push_back(rank);
  }
  current_.partition.parts.assign(reports_.size(), 1);
  current_.states.assign(reports_.size(), SiteState::training);
  next_ = current_;
}

void RecordExchange::add_step_time(double seconds) {
  if (!(seconds > 0)) return;
  speeds_.push_back(current_.fraction(engine_.rank()) / seconds);
  if (speeds_.size() > timed_steps) speeds_.pop_front();
}

void RecordExchange::advance(long step, long delay) {
  switch (stage_) {
    case Stage::idle: stage_ = Stage::reporting; return send(step);
    case Stage::reporting:
      receive();
      if (is_coordinator()) backend_.defer_joins(false);  // all sites have completed their rounds
      decide(step, delay);
      stage_ = Stage::announcing;
      return send(step);
    case Stage::announcing:
      measure_pace(step);
      receive();
      current_ = next_;
      end_step_ = step + current_.steps;
      begin_s_ = engine_.now();
      if (is_coordinator()) backend_.defer_joins(own_.state == SiteState::training);
      if (current_.changes_members()) {
        stage_ = Stage::idle;
        return;
      }
      decide(end_step_, delay);
      return send(step);
  }
}

void RecordExchange::finish() {
  if (stage_ != Stage::idle) receive();
  stage_ = Stage::idle;
}

StepReport RecordExchange::own_report() const {
  StepReport report = own_;
  if (!speeds_.empty()) report.batches_per_s = static_cast<float>(median({speeds_.begin(), speeds_.end()}));
  const SiteState recorded = current_.states[static_cast<std::size_t>(engine_.rank())];
  if (recorded == SiteState::leaving && current_.changes_members()) report.state = SiteState::left;
  return report;
}

void RecordExchange::measure_pace(long step) {
  const double elapsed_s = engine_.now() - begin_s_;
  if (step > 0 && step == end_step_ && elapsed_s > 0)
    steps_per_s_ = {current_.steps / elapsed_s, steps_per_s_[0]};
}

// Makes the record that takes effect at `step`.
void RecordExchange::decide(long step, long delay) {
  if (!is_coordinator()) return;
  reports_[static_cast<std::size_t>(coordinator_)] = own_report();
  // A site may finish before it has described its batch.
  const auto trainer = std::ranges::find(reports_, SiteState::training, &StepReport::state);
  const bool is_own = own_.state == SiteState::training || trainer == reports_.end();
  next_.batch = is_own ? own_.batch : trainer->batch;
  next_.partition = balancer_.update(step, next_.batch, without_other_batches(reports_, next_.batch));
  next_.has_unequal_ranks = std::ranges::any_of(
      reports_, [&](const StepReport& report) { return report.batch.ranks != next_.batch.ranks; });
  std::ranges::transform(reports_, next_.states.begin(), &StepReport::state);
  next_.admits_sites = backend_.has_deferred_joins();
  next_.plan = proposed_plan_;
  if (next_.plan) delay = std::max(current_.plan.value_or(*next_.plan).period, next_.plan->period);
  // A few quick steps, such as empty ones, must not postpone the next join or departure for long.
  const double max_steps = std::min(2.0 * current_.steps, max_record_steps);
  // One of the last two records may have included an evaluation, or a long round.
  const double steps = std::min(record_duration_s * std::ranges::max(steps_per_s_), max_steps);
  next_.steps = static_cast<int>(std::max({1L, delay, std::lround(std::ceil(steps))}));
  if (next_.changes_members() || engine_.size() == 1) next_.steps = 1;
  reproduce_decision();
}

// The rest of a record follows from values that are reproduced elsewhere.
void RecordExchange::reproduce_decision() {
  enum Field : std::size_t { steps, admits_sites, splits, first_part };
  std::vector<int>& parts = next_.partition.parts;
  std::vector<double> fields = {static_cast<double>(next_.steps), next_.admits_sites ? 1.0 : 0.0,
                                next_.partition.splits ? 1.0 : 0.0};
  fields.insert(fields.end(), parts.begin(), parts.end());
  engine_.reproduce("record", fields);
  next_.steps = static_cast<int>(fields[steps]);
  next_.admits_sites = fields[admits_sites] != 0;
  next_.partition.splits = fields[splits] != 0;
  for (std::size_t rank = 0; rank < parts.size(); ++rank)
    parts[rank] = static_cast<int>(fields[first_part + rank]);
}

void RecordExchange::send(long step) {
  std::swap(slots_[0], slots_[1]);
  auto& [message, request] = slots_[0];
  request.wait_sent();
  if (is_coordinator()) {
    message = next_.serialize();
  } else {
    message.clear();
    append_message(message, {}, own_report());
  }
  exchanges_ = step == sent_step_ ? exchanges_ + 1 : 0;
  sent_step_ = step;
  const std::size_t max_bytes = std::max(sizeof(StepReport), StepRecord::serialized_size(engine_.size()));
  request = engine_.exchange(
      {Channel::record, segment_tag(step, exchanges_), {{}, message, {}}, peers_, peers_, max_bytes});
}

void RecordExchange::receive() {
  Request& request = slots_[0].request;
  const std::span<const Message> messages = request.wait();
  if (is_coordinator()) {
    for (std::size_t k = 0; k < peers_.size(); ++k)
      reports_[static_cast<std::size_t>(peers_[k])] = StepReport::parse(messages[k].bytes);
  } else {
    next_ = StepRecord::parse(messages.front().bytes, engine_.size());
  }
  request.release();
}

}  // namespace tacit
