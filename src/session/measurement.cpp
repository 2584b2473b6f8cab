#include "session/measurement.h"

#include <algorithm>
#include <cmath>
#include <utility>

namespace tacit {
namespace {

// The fixed part of the summed scalars. It is followed by each node's squared distance from the average (if
// the models must be equal), each copy's squared distance from the optimum, and the rank stats.
enum Scalar : std::size_t {
  consensus,
  loss,
  correct,
  count,
  bytes,
  messages,
  waited,
  computed,
  mixed,
  train_loss,
  train_count,
  samples_a_step,
  dropped,
  stop,
  failures,
  failed_ranks,
  hosts,
  fixed_scalars,
};

constexpr std::size_t times = 3, numbers_of_a_node = times + talks;
constexpr std::size_t numbers_of_steps = step_bounds.size() + 2;

}  // namespace

void to_mean_squares(Vec statistics) {
  const std::size_t means = statistics.size() / 2;
  for (std::size_t i = 0; i < means; ++i) statistics[means + i] += statistics[i] * statistics[i];
}

void to_variances(Vec statistics) {
  const std::size_t means = statistics.size() / 2;
  for (std::size_t i = 0; i < means; ++i) {
    statistics[means + i] = std::max(0.0F, statistics[means + i] - statistics[i] * statistics[i]);
  }
}

void Ledger::step_took(double seconds) {
  const auto place = std::lower_bound(step_bounds.begin(), step_bounds.end(), seconds) - step_bounds.begin();
  steps_.steps[static_cast<std::size_t>(place)] += 1;
  steps_.steps_s += seconds;
}

std::size_t Ledger::scalars() const {
  const auto listed = static_cast<std::size_t>(nodes_ > most_listed ? 0 : nodes_);
  return numbers_of_steps + listed * numbers_of_a_node;
}

void Ledger::write(const Traffic& so_far, std::span<double> scalars) {
  const Spent steps = std::exchange(steps_, {});
  const Spent::Node mine = std::exchange(mine_, {});
  const Traffic before = std::exchange(before_, so_far);
  std::copy(steps.steps.begin(), steps.steps.end(), scalars.begin());
  scalars[numbers_of_steps - 1] = steps.steps_s;
  if (nodes_ > most_listed) return;
  const auto own = scalars.subspan(numbers_of_steps + static_cast<std::size_t>(rank_) * numbers_of_a_node);
  own[0] = mine.computed_s;
  own[1] = mine.mixed_s;
  own[2] = so_far.waited_s - before.waited_s;
  for (std::size_t p = 0; p < talks; ++p) own[times + p] = so_far.bytes_for[p] - before.bytes_for[p];
}

Spent Ledger::read(long step, std::span<const double> scalars) const {
  Spent spent;
  spent.step = step;
  std::copy_n(scalars.begin(), spent.steps.size(), spent.steps.begin());
  spent.steps_s = scalars[numbers_of_steps - 1];
  for (auto rest = scalars.subspan(numbers_of_steps); !rest.empty(); rest = rest.subspan(numbers_of_a_node)) {
    Spent::Node node{rest[0], rest[1], rest[2], {}};
    for (std::size_t p = 0; p < talks; ++p) node.bytes[p] = rest[times + p];
    spent.nodes.push_back(node);
  }
  return spent;
}

Measurement::Measurement(const RunConfig& run, Node& node, Engine& engine, const LocalTask* task, Vec model_buffers)
    : run_(run),
      node_(node),
      engine_(engine),
      ops_(engine.ops()),
      task_(task),
      model_buffers_(model_buffers),
      means_(run.model.buffers.means()),
      equals_(run.method.keeps_models_equal() ? static_cast<std::size_t>(engine.size()) : 0),
      carried_(model_buffers.size()),
      ledger_(engine.rank(), engine.size()) {
  const std::size_t size = node.parameters().size;
  const std::size_t buffer_bytes = size * sizeof(float);
  const Buffer both =
      buffer_over(engine.memory(buffer_bytes + 2 * means_ * sizeof(float)), size + 2 * means_);
  average_ = both.part(0, size);
  moments_ = both.part(size, 2 * means_);
  const ConstVec optimum = task != nullptr ? task->optimum() : ConstVec{};
  if (!optimum.empty()) {
    target_ = buffer_over(engine.scratch(buffer_bytes), size);
    ops_.write(optimum, target_);
    copies_ = static_cast<std::size_t>(run.model.traits.copies());
  }
  scalars_.resize(fixed_scalars + equals_ + copies_ + ledger_.scalars());
}

void Measurement::add_loss(double value) {
  loss_sum_ += value;
  loss_count_ += 1;
}

void Measurement::add_computed(double seconds) {
  computed_s_ += seconds;
  ledger_.computed(seconds);
}

void Measurement::add_mixed(double seconds) {
  mixed_s_ += seconds;
  ledger_.mixed(seconds);
}

double Measurement::stop_wanted() const {
  return scalars_[stop];
}

Measurement::Saved Measurement::saved() const {
  return {scalars_[failures], scalars_[failed_ranks], scalars_[hosts]};
}

std::span<const double> Measurement::distances() const {
  return std::span(scalars_).subspan(fixed_scalars, equals_);
}

Traffic Measurement::total_traffic() const {
  const Traffic& here = engine_.traffic();
  return {earlier_.bytes + here.bytes, earlier_.messages + here.messages, earlier_.waited_s + here.waited_s};
}

void Measurement::sum(long step, std::span<double> scalars) {
  name_ = std::max(name_ + 1, step);
  engine_.mean({Channel::result, name_, {}, scalars, {0, 1, engine_.size()}}).finish();
}

void Measurement::open(long step) {
  step_ = step;
  name_ = std::max(name_ + 1, step);  // the last step may be measured twice
  node_.fetch();
  ops_.copy(node_.parameters(), average_);
  fetch_carried();
  give_moments();
  const Buffer both{average_.at, average_.size + moments_.size};
  request_ = engine_.mean({Channel::measure, name_, both, {}, {0, 1, engine_.size()}});
}

void Measurement::fetch_carried() {
  if (means_ == 0 || run_.storage == nullptr) return;
  run_.storage->fetch(Role::statistics, 0, moments_);
  ops_.read(moments_, model_buffers_.first(2 * means_));
}

void Measurement::return_carried() {
  if (means_ == 0 || run_.storage == nullptr) return;
  ops_.write(model_buffers_.first(2 * means_), moments_);
  run_.storage->put(Role::statistics, 0, moments_);
}

void Measurement::give_moments() {
  if (means_ == 0) return;
  const Vec statistics = std::span(carried_).first(2 * means_);
  std::copy_n(model_buffers_.begin(), statistics.size(), statistics.begin());
  to_mean_squares(statistics);
  ops_.write(statistics, moments_);
}

void Measurement::take_moments() {
  if (means_ == 0) return;
  const Vec statistics = std::span(carried_).first(2 * means_);
  ops_.read(moments_, statistics);
  to_variances(statistics);
}

void Measurement::add_score() {
  const LocalTask::Totals part = task_->evaluate(average(), carried_);
  scalars_[loss] = part.loss;
  scalars_[correct] = part.correct;
  scalars_[count] = part.count;
}

void Measurement::add_errors(Buffer model) {
  for (std::size_t k = 0; k < copies_; ++k) {
    const std::size_t size = model.size / copies_;
    scalars_[fixed_scalars + equals_ + k] =
        ops_.squared_distance(model.part(k * size, size), target_.part(k * size, size));
  }
}

void Measurement::receive() {
  request_.wait();
  time_s_ = request_.last_came_s();
  request_.wait_sent();
  take_moments();
}

void Measurement::score(const Wish& wish) {
  std::fill(scalars_.begin(), scalars_.end(), 0.0);
  if (wish.evaluate && task_ != nullptr) add_score();
  const Buffer model = node_.model();
  scalars_[consensus] = ops_.squared_distance(model, average_);
  if (equals_ > 0) scalars_[fixed_scalars + static_cast<std::size_t>(engine_.rank())] = scalars_[consensus];
  add_errors(model);
  const Traffic sent = total_traffic();
  scalars_[bytes] = sent.bytes;
  scalars_[messages] = sent.messages;
  scalars_[waited] = sent.waited_s;
  scalars_[computed] = computed_s_;
  scalars_[mixed] = mixed_s_;
  const int batches = task_ != nullptr ? task_->batches_per_step() : 1;
  scalars_[samples_a_step] = static_cast<double>(run_.model.batch_size * batches);
  scalars_[dropped] = static_cast<double>(node_.dropped());
  scalars_[stop] = wish.stop ? 1 : 0;
  scalars_[failures] = wish.saved.failures;
  scalars_[failed_ranks] = wish.saved.ranks;
  scalars_[hosts] = wish.saved.hosts;
  ledger_.write(engine_.traffic(), ledger_scalars());
  if (wish.sample) {
    scalars_[train_loss] = std::exchange(loss_sum_, 0);
    scalars_[train_count] = std::exchange(loss_count_, 0);
  }
  request_ = engine_.mean({Channel::result, name_, {}, scalars_, {0, 1, engine_.size()}});
}

Sample Measurement::close() {
  request_.finish();
  const double n = engine_.size();
  if (scalars_[train_count] > 0) train_loss_ = scalars_[train_loss] / scalars_[train_count];
  Sample sample;
  sample.step = step_;
  if (const long epoch = run_.model.steps_per_epoch; epoch > 0) {
    sample.epoch = static_cast<double>(step_) / static_cast<double>(epoch);
  }
  sample.rate = run_.method.rate(step_, {run_.options.steps, 0, engine_.size()});
  sample.time_s = earlier_s_ + time_s_;
  sample.train_loss = train_loss_;
  if (scalars_[count] > 0) {
    sample.loss = scalars_[loss] / scalars_[count];
    if (run_.model.has_accuracy) sample.accuracy = scalars_[correct] / scalars_[count];
  }
  sample.consensus = scalars_[consensus] / n;
  sample.bytes = scalars_[bytes] / n;
  sample.messages = scalars_[messages] / n;
  read_times(sample);
  sample.dropped = std::lround(scalars_[dropped]);
  sample.period = node_.period();
  sample.averages = node_.averages();
  read_errors(sample);
  return sample;
}

void Measurement::read_times(Sample& sample) {
  const double n = engine_.size();
  sample.waited_s = scalars_[waited] / n;
  sample.computed_s = scalars_[computed] / n;
  sample.mixed_s = scalars_[mixed] / n;
  if (sample.step == before_.step) {
    sample.samples_per_s = before_.samples_per_s;  // the same step, measured again
    return;
  }
  const double learnt = scalars_[samples_a_step] * static_cast<double>(sample.step - before_.step);
  if (learnt > 0 && sample.computed_s > 0 && sample.time_s > before_.time_s) {
    sample.samples_per_s = learnt / (sample.time_s - before_.time_s);
  }
  before_ = sample;
}

Spent Measurement::spent() const {
  return ledger_.read(step_, std::span(scalars_).last(ledger_.scalars()));
}

// Computes the mean and standard deviation, over task copies, of the error averaged over nodes.
void Measurement::read_errors(Sample& sample) const {
  if (copies_ == 0) return;
  const auto copies = static_cast<double>(copies_);
  double sum = 0;
  double squares = 0;
  for (const double squared : std::span(scalars_).subspan(fixed_scalars + equals_, copies_)) {
    const double error = squared / engine_.size();
    sum += error;
    squares += error * error;
  }
  sample.error = sum / copies;
  if (copies == 1) return;
  sample.error_deviation = std::sqrt(std::max(0.0, squares - sum * sum / copies) / (copies - 1));
}

void Measurement::carry_time(Archive& archive) {
  double time_s = earlier_s_ + engine_.now();
  archive.scalar("time_s", time_s);
  earlier_s_ = time_s - engine_.now();
}

void Measurement::carry(Archive& archive) {
  Traffic total = total_traffic();
  archive.scalar("sample_loss_sum", loss_sum_);
  archive.scalar("sample_loss_count", loss_count_);
  archive.scalar("bytes", total.bytes);
  archive.scalar("messages", total.messages);
  archive.scalar("waited_s", total.waited_s);
  carry_time(archive);
  archive.scalar("computed_s", computed_s_);
  archive.scalar("mixed_s", mixed_s_);
  long long timed = before_.step;
  archive.scalar("timed_step", timed);
  archive.scalar("timed_s", before_.time_s);
  before_.step = static_cast<long>(timed);
  const Traffic& here = engine_.traffic();
  earlier_ = {total.bytes - here.bytes, total.messages - here.messages, total.waited_s - here.waited_s};
}

}  // namespace tacit
