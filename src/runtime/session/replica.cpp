#include "session/replica.h"

#include <algorithm>
#include <cmath>

#include "kernels/crc32c.h"
#include "method/node_buffers.h"
#include "session/measurement.h"

namespace tacit {
namespace {

constexpr std::size_t chunk_size = std::size_t{1} << 20;  // elements

}  // namespace

Replica::Replica(ModelStorage& storage, Engine& engine, const Layout& layout, std::size_t num_means)
    : storage_(storage),
      engine_(engine),
      ops_(engine.ops()),
      layout_(layout),
      parameters_(layout_.size()),
      total_(parameters_ + 2 * num_means) {}

Buffer Replica::allocate(Buffer& buffer, std::size_t size) {
  if (buffer.size == 0) buffer = buffer_over(engine_.memory(size * sizeof(float)), size);
  return buffer;
}

void Replica::set_reference(Buffer model) {
  has_reference_ = reference_.size > 0;
  if (has_reference_) ops_.copy(model, reference_);
}

bool Replica::has_16_bit_tensors() const {
  for (std::size_t tensor = 0; tensor < layout_.tensors.size(); ++tensor) {
    if (storage_.format(tensor) != DType::float32) return true;
  }
  return false;
}

void Replica::add_rounding_residual(Buffer model) {
  if (!has_reference_) return;
  for (std::size_t tensor = 0; tensor < layout_.tensors.size(); ++tensor) {
    const DType format = storage_.format(tensor);
    if (format == DType::float32) continue;
    const TensorInfo& part = layout_.tensors[tensor];
    for (std::size_t done = 0; done < part.size(); done += chunk_size) {
      const std::size_t count = std::min(chunk_size, part.size() - done);
      const Buffer rounded = allocate(chunk_, std::min(chunk_size, parameters_)).slice(0, count);
      const Buffer exact = reference_.slice(part.offset + done, count);
      const Buffer out = model.slice(part.offset + done, count);
      ops_.copy(exact, rounded);
      ops_.round(rounded, format);
      ops_.combine(out, std::array{Term{1, out}, Term{-1, rounded}, Term{1, exact}});
    }
  }
}

void Replica::serialize(Archive& archive) {
  if (!has_reference_ || !has_16_bit_tensors()) return;
  if (!archive.loading() || archive.contains("reference", parameters_))
    serialize_buffer(archive, ops_, "reference", reference_);
}

Buffer Replica::fetch_all() {
  const Buffer all = allocate(work_, total_);
  storage_.fetch(Role::parameters, 0, all.slice(0, parameters_));
  if (total_ > parameters_) storage_.fetch(Role::statistics, 0, statistics_of(all));
  return all;
}

void Replica::put_all(Buffer from) {
  storage_.put(Role::parameters, 0, from.slice(0, parameters_));
  if (total_ > parameters_) storage_.put(Role::statistics, 0, statistics_of(from));
}

void Replica::snapshot() {
  ops_.copy(fetch_all(), allocate(snapshot_, total_));
}

void Replica::all_reduce(Buffer buffer, std::span<double> scalars, double weight) {
  engine_.all_reduce({Channel::user, ++round_, buffer, scalars, {0, 1, engine_.size()}, weight}).finish();
}

// Variances are averaged as second moments, which includes the spread of the ranks' means.
void Replica::average_statistics(Buffer statistics) {
  if (statistics.size == 0) return;
  std::vector<float> values(statistics.size);
  ops_.read(statistics, values);
  to_mean_squares(values);
  ops_.write(values, statistics);
  all_reduce(statistics, {});
  ops_.read(statistics, values);
  to_variances(values);
  ops_.write(values, statistics);
}

void Replica::average(bool with_parameters) {
  const Buffer all = fetch_all(), parameters = all.slice(0, parameters_);
  add_rounding_residual(parameters);
  if (with_parameters) all_reduce(parameters, {});
  average_statistics(statistics_of(all));
  put_all(all);
}

void Replica::broadcast(int source, bool receive) {
  const Buffer all = fetch_all();
  all_reduce(all, {}, engine_.rank() == source ? 1 : 0);
  if (receive) put_all(all);
}

double Replica::checksum(Buffer buffer) const {
  std::vector<float> staged;
  std::uint32_t sum = 0;
  for (std::size_t done = 0; done < buffer.size; done += chunk_size) {
    const Buffer chunk = buffer.slice(done, std::min(chunk_size, buffer.size - done));
    sum = crc32c(std::as_bytes(on_host(ops_, chunk, staged)), sum);
  }
  return sum;
}

void Replica::reconcile(double weight) {
  const Buffer all = fetch_all();
  const Buffer parameters = all.slice(0, parameters_), statistics = statistics_of(all);
  const bool finite = ops_.all_finite(parameters);
  const auto ranks = all_gather(std::array{finite ? weight : 0, checksum(parameters), checksum(statistics)});
  const auto differ_in = [&](std::size_t field) {
    return std::ranges::any_of(ranks, [&](const auto& rank) { return rank[field] != ranks[0][field]; });
  };
  if (!differ_in(1) && !differ_in(2)) return;
  if (differ_in(1)) {
    // If most contributing ranks hold the same model, as under synchronous training, it is copied as it is:
    // averaging would round it, and any other model is outdated or corrupt.
    const auto contributors = std::ranges::count_if(ranks, [](const auto& rank) { return rank[0] > 0; });
    const auto majority = std::ranges::find_if(ranks, [&](const auto& candidate) {
      const auto agrees = [&](const auto& rank) { return rank[0] > 0 && rank[1] == candidate[1]; };
      return 2 * std::ranges::count_if(ranks, agrees) > contributors;
    });
    if (majority != ranks.end()) weight = engine_.rank() == majority - ranks.begin() ? 1 : 0;
    all_reduce(parameters, {}, finite ? weight : 0);
  }
  if (differ_in(2)) average_statistics(statistics);
  put_all(all);
}

std::vector<int> Replica::repair(Health health) {
  constexpr double tolerance = 1e-2;  // optimizers with stochastic rounding let replicas differ slightly
  const Buffer parameters = fetch_all().slice(0, parameters_);
  double squared_norm = ops_.dot(parameters, parameters);
  storage_.sum_over_shards({&squared_norm, 1});
  const auto ranks = all_gather(std::array{static_cast<double>(health), squared_norm});
  const auto has = [](const auto& rank, Health state) { return rank[0] == static_cast<double>(state); };
  const auto source = std::ranges::find_if(
      ranks, [&](const auto& rank) { return has(rank, Health::healthy) && std::isfinite(rank[1]); });
  std::vector<int> repaired;
  for (std::size_t rank = 0; source != ranks.end() && rank < ranks.size(); ++rank) {
    const bool matches = std::abs(ranks[rank][1] - (*source)[1]) <= tolerance * (*source)[1];
    if (has(ranks[rank], Health::suspect) && !matches) repaired.push_back(static_cast<int>(rank));
  }
  if (!repaired.empty())
    broadcast(static_cast<int>(source - ranks.begin()), std::ranges::count(repaired, engine_.rank()) > 0);
  return repaired;
}

}  // namespace tacit
