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
  examples_per_step,
  dropped,
  stop,
  failures,
  failed_ranks,
  hosts,
  fixed_scalars,
};

constexpr std::size_t times = 3, scalars_per_node = times + traffic_kinds;
constexpr std::size_t step_scalars = step_time_bounds.size() + 2;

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

void StatsCollector::add_step_time(double seconds) {
  const auto bucket =
      std::lower_bound(step_time_bounds.begin(), step_time_bounds.end(), seconds) - step_time_bounds.begin();
  steps_.step_histogram[static_cast<std::size_t>(bucket)] += 1;
  steps_.total_step_s += seconds;
}

std::size_t StatsCollector::scalars() const {
  const auto listed = static_cast<std::size_t>(nodes_ > max_listed_nodes ? 0 : nodes_);
  return step_scalars + listed * scalars_per_node;
}

void StatsCollector::write(const Traffic& total, std::span<double> scalars) {
  const RankStats steps = std::exchange(steps_, {});
  const RankStats::Node times_spent = std::exchange(own_, {});
  const Traffic before = std::exchange(previous_, total);
  std::copy(steps.step_histogram.begin(), steps.step_histogram.end(), scalars.begin());
  scalars[step_scalars - 1] = steps.total_step_s;
  if (nodes_ > max_listed_nodes) return;
  const auto own = scalars.subspan(step_scalars + static_cast<std::size_t>(rank_) * scalars_per_node);
  own[0] = times_spent.compute_s;
  own[1] = times_spent.mixing_s;
  own[2] = total.waited_s - before.waited_s;
  for (std::size_t p = 0; p < traffic_kinds; ++p)
    own[times + p] = total.bytes_by_kind[p] - before.bytes_by_kind[p];
}

RankStats StatsCollector::read(long step, std::span<const double> scalars) const {
  RankStats stats;
  stats.step = step;
  std::copy_n(scalars.begin(), stats.step_histogram.size(), stats.step_histogram.begin());
  stats.total_step_s = scalars[step_scalars - 1];
  for (auto rest = scalars.subspan(step_scalars); !rest.empty(); rest = rest.subspan(scalars_per_node)) {
    RankStats::Node node{rest[0], rest[1], rest[2], {}};
    for (std::size_t p = 0; p < traffic_kinds; ++p) node.bytes[p] = rest[times + p];
    stats.nodes.push_back(node);
  }
  return stats;
}

Measurement::Measurement(const RunConfig& run, Node& node, Engine& engine, const LocalTask* task,
                         Vec model_buffers)
    : run_(run),
      node_(node),
      engine_(engine),
      ops_(engine.ops()),
      task_(task),
      model_buffers_(model_buffers),
      num_means_(run.model.buffers.num_means()),
      num_equal_models_(run.method.keeps_models_equal() ? static_cast<std::size_t>(engine.size()) : 0),
      averaged_buffers_(model_buffers.size()),
      stats_(engine.rank(), engine.size()) {
  const std::size_t size = node.parameters().size;
  const std::size_t buffer_bytes = size * sizeof(float);
  const Buffer both =
      buffer_over(engine.memory(buffer_bytes + 2 * num_means_ * sizeof(float)), size + 2 * num_means_);
  average_ = both.slice(0, size);
  moments_ = both.slice(size, 2 * num_means_);
  const ConstVec optimum = task != nullptr ? task->optimum() : ConstVec{};
  if (!optimum.empty()) {
    optimum_ = buffer_over(engine.scratch(buffer_bytes), size);
    ops_.write(optimum, optimum_);
    copies_ = static_cast<std::size_t>(run.model.traits.copies());
  }
  scalars_.resize(fixed_scalars + num_equal_models_ + copies_ + stats_.scalars());
}

void Measurement::add_loss(double value) {
  loss_sum_ += value;
  loss_count_ += 1;
}

void Measurement::add_compute_time(double seconds) {
  computed_s_ += seconds;
  stats_.add_compute_time(seconds);
}

void Measurement::add_mixing_time(double seconds) {
  mixed_s_ += seconds;
  stats_.add_mixing_time(seconds);
}

double Measurement::stop_votes() const {
  return scalars_[stop];
}

Measurement::SaveResult Measurement::save_result() const {
  return {scalars_[failures], scalars_[failed_ranks], scalars_[hosts]};
}

std::span<const double> Measurement::distances() const {
  return std::span(scalars_).subspan(fixed_scalars, num_equal_models_);
}

Traffic Measurement::total_traffic() const {
  const Traffic& current = engine_.traffic();
  return {earlier_.bytes + current.bytes, earlier_.messages + current.messages,
          earlier_.waited_s + current.waited_s};
}

void Measurement::sum(long step, std::span<double> scalars) {
  tag_ = std::max(tag_ + 1, step);
  engine_.all_reduce({Channel::result, tag_, {}, scalars, {0, 1, engine_.size()}}).finish();
}

void Measurement::open(long step) {
  step_ = step;
  tag_ = std::max(tag_ + 1, step);  // the last step may be measured twice
  node_.fetch_model();
  ops_.copy(node_.parameters(), average_);
  fetch_model_buffers();
  write_moments();
  const Buffer both{average_.data, average_.size + moments_.size};
  request_ = engine_.all_reduce({Channel::measure, tag_, both, {}, {0, 1, engine_.size()}});
}

void Measurement::fetch_model_buffers() {
  if (num_means_ == 0 || run_.storage == nullptr) return;
  run_.storage->fetch(Role::statistics, 0, moments_);
  ops_.read(moments_, model_buffers_.first(2 * num_means_));
}

void Measurement::put_model_buffers() {
  if (num_means_ == 0 || run_.storage == nullptr) return;
  ops_.write(model_buffers_.first(2 * num_means_), moments_);
  run_.storage->put(Role::statistics, 0, moments_);
}

void Measurement::write_moments() {
  if (num_means_ == 0) return;
  const Vec statistics = std::span(averaged_buffers_).first(2 * num_means_);
  std::copy_n(model_buffers_.begin(), statistics.size(), statistics.begin());
  to_mean_squares(statistics);
  ops_.write(statistics, moments_);
}

void Measurement::read_moments() {
  if (num_means_ == 0) return;
  const Vec statistics = std::span(averaged_buffers_).first(2 * num_means_);
  ops_.read(moments_, statistics);
  to_variances(statistics);
}

void Measurement::add_evaluation() {
  const LocalTask::Totals part = task_->evaluate(average(), averaged_buffers_);
  scalars_[loss] = part.loss;
  scalars_[correct] = part.correct;
  scalars_[count] = part.count;
}

void Measurement::add_errors(Buffer model) {
  for (std::size_t k = 0; k < copies_; ++k) {
    const std::size_t size = model.size / copies_;
    scalars_[fixed_scalars + num_equal_models_ + k] =
        ops_.squared_distance(model.slice(k * size, size), optimum_.slice(k * size, size));
  }
}

void Measurement::receive() {
  request_.wait();
  time_s_ = request_.last_arrival_s();
  request_.wait_sent();
  read_moments();
}

void Measurement::evaluate(const Options& options) {
  std::fill(scalars_.begin(), scalars_.end(), 0.0);
  if (options.evaluate && task_ != nullptr) add_evaluation();
  const Buffer model = node_.model();
  scalars_[consensus] = ops_.squared_distance(model, average_);
  if (num_equal_models_ > 0)
    scalars_[fixed_scalars + static_cast<std::size_t>(engine_.rank())] = scalars_[consensus];
  add_errors(model);
  const Traffic sent = total_traffic();
  scalars_[bytes] = sent.bytes;
  scalars_[messages] = sent.messages;
  scalars_[waited] = sent.waited_s;
  scalars_[computed] = computed_s_;
  scalars_[mixed] = mixed_s_;
  const int batches = task_ != nullptr ? task_->batches_per_step() : 1;
  scalars_[examples_per_step] = static_cast<double>(run_.model.batch_size * batches);
  scalars_[dropped] = static_cast<double>(node_.dropped_steps());
  scalars_[stop] = options.stop ? 1 : 0;
  scalars_[failures] = options.save_result.failures;
  scalars_[failed_ranks] = options.save_result.ranks;
  scalars_[hosts] = options.save_result.hosts;
  stats_.write(engine_.traffic(), stats_scalars());
  if (options.log) {
    scalars_[train_loss] = std::exchange(loss_sum_, 0);
    scalars_[train_count] = std::exchange(loss_count_, 0);
  }
  request_ = engine_.all_reduce({Channel::result, tag_, {}, scalars_, {0, 1, engine_.size()}});
}

LogRecord Measurement::close() {
  request_.finish();
  const double n = engine_.size();
  if (scalars_[train_count] > 0) train_loss_ = scalars_[train_loss] / scalars_[train_count];
  LogRecord record;
  record.step = step_;
  if (const long epoch = run_.model.steps_per_epoch; epoch > 0) {
    record.epoch = static_cast<double>(step_) / static_cast<double>(epoch);
  }
  record.lr = run_.method.lr(step_, {run_.options.steps, 0, engine_.size()});
  record.time_s = earlier_s_ + time_s_;
  record.train_loss = train_loss_;
  if (scalars_[count] > 0) {
    record.loss = scalars_[loss] / scalars_[count];
    if (run_.model.has_accuracy) record.accuracy = scalars_[correct] / scalars_[count];
  }
  record.consensus = scalars_[consensus] / n;
  record.bytes = scalars_[bytes] / n;
  record.messages = scalars_[messages] / n;
  read_times(record);
  record.dropped = std::lround(scalars_[dropped]);
  record.period = node_.period();
  record.averages = node_.average_count();
  read_errors(record);
  return record;
}

void Measurement::read_times(LogRecord& record) {
  const double n = engine_.size();
  record.wait_s = scalars_[waited] / n;
  record.compute_s = scalars_[computed] / n;
  record.mixing_s = scalars_[mixed] / n;
  if (record.step == previous_.step) {
    record.samples_per_s = previous_.samples_per_s;  // the same step, measured again
    return;
  }
  const double examples = scalars_[examples_per_step] * static_cast<double>(record.step - previous_.step);
  if (examples > 0 && record.compute_s > 0 && record.time_s > previous_.time_s) {
    record.samples_per_s = examples / (record.time_s - previous_.time_s);
  }
  previous_ = record;
}

RankStats Measurement::rank_stats() const {
  return stats_.read(step_, std::span(scalars_).last(stats_.scalars()));
}

// Computes the mean and standard deviation, over task copies, of the error averaged over nodes.
void Measurement::read_errors(LogRecord& record) const {
  if (copies_ == 0) return;
  const auto copies = static_cast<double>(copies_);
  double sum = 0;
  double squares = 0;
  for (const double squared : std::span(scalars_).subspan(fixed_scalars + num_equal_models_, copies_)) {
    const double error = squared / engine_.size();
    sum += error;
    squares += error * error;
  }
  record.error = sum / copies;
  if (copies == 1) return;
  record.error_stddev = std::sqrt(std::max(0.0, squares - sum * sum / copies) / (copies - 1));
}

void Measurement::serialize_time(Archive& archive) {
  double time_s = earlier_s_ + engine_.now();
  archive.scalar("time_s", time_s);
  earlier_s_ = time_s - engine_.now();
}

void Measurement::serialize(Archive& archive) {
  Traffic total = total_traffic();
  archive.scalar("train_loss_sum", loss_sum_);
  archive.scalar("train_loss_count", loss_count_);
  archive.scalar("bytes", total.bytes);
  archive.scalar("messages", total.messages);
  archive.scalar("waited_s", total.waited_s);
  serialize_time(archive);
  archive.scalar("computed_s", computed_s_);
  archive.scalar("mixed_s", mixed_s_);
  long long timed = previous_.step;
  archive.scalar("timed_step", timed);
  archive.scalar("timed_s", previous_.time_s);
  previous_.step = static_cast<long>(timed);
  const Traffic& current = engine_.traffic();
  earlier_ = {total.bytes - current.bytes, total.messages - current.messages,
              total.waited_s - current.waited_s};
}

}  // namespace tacit
