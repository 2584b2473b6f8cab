#include "session/replica.h"

#include <algorithm>
#include <cmath>
#include <set>

#include "kernels/crc32c.h"
#include "method/node_buffers.h"
#include "session/measurement.h"

namespace tacit {
namespace {

constexpr std::size_t segment_size = std::size_t{1} << 23;  // elements

}  // namespace

Replica::Replica(ModelStorage& storage, Engine& engine, std::size_t num_parameters, std::size_t num_means)
    : storage_(storage), engine_(engine), size_(num_parameters) {
  const std::size_t staged = std::min(size_, segment_size), total = staged + 2 * num_means;
  const Buffer both = buffer_over(engine.memory(total * sizeof(float)), total);
  staging_ = both.slice(0, staged);
  statistics_ = both.slice(staged, 2 * num_means);
}

Buffer Replica::fetch_segment(std::size_t first) {
  const Buffer segment = staging_.slice(0, std::min(staging_.size, size_ - first));
  storage_.fetch(Role::parameters, first, segment);
  return segment;
}

Buffer Replica::fetch_statistics() {
  if (statistics_.size > 0) storage_.fetch(Role::statistics, 0, statistics_);
  return statistics_;
}

Replica::Snapshot Replica::snapshot(Buffer spare) {
  const DetachedBuffer copy = spare.size > 0 ? DetachedBuffer{spare, nullptr} : allocate_detached(size_);
  Snapshot result{copy.buffer, copy.memory, std::vector<float>(statistics_.size)};
  storage_.fetch(Role::parameters, 0, result.parameters);
  if (statistics_.size > 0) ops::copy(fetch_statistics(), buffer_of(result.statistics));
  return result;
}

void Replica::restore(const Snapshot& snapshot) {
  storage_.put(Role::parameters, 0, snapshot.parameters);
  if (statistics_.size == 0) return;
  ops::write(snapshot.statistics, statistics_);
  storage_.put(Role::statistics, 0, statistics_);
}

void Replica::all_reduce(Buffer buffer, std::span<double> scalars, double weight) {
  engine_.all_reduce({Channel::user, ++round_, buffer, scalars, {0, 1, engine_.size()}, weight}).finish();
}

void Replica::average_parameters(Parameters& parameters) {
  for (std::size_t first = 0; first < size_; first += staging_.size) {
    const Buffer segment = staging_.slice(0, std::min(staging_.size, size_ - first));
    parameters.fetch(first, segment);
    all_reduce(segment, {});
    storage_.put(Role::parameters, first, segment);
  }
}

void Replica::average_segments(double weight) {
  for (std::size_t first = 0; first < size_; first += staging_.size) {
    const Buffer segment = fetch_segment(first);
    all_reduce(segment, {}, weight);
    storage_.put(Role::parameters, first, segment);
  }
}

// Variances are averaged as second moments, which includes the spread of the ranks' means. A bad batch
// leaves a rank's statistics non-finite, although its update is discarded.
void Replica::average_statistics() {
  if (statistics_.size == 0) return;
  to_mean_squares(fetch_statistics().span());
  all_reduce(statistics_, {}, ops::all_finite(statistics_) ? 1 : 0);
  to_variances(statistics_.span());
  storage_.put(Role::statistics, 0, statistics_);
}

void Replica::copy_model(int source, bool receive, bool with_statistics) {
  std::vector<tacit_weight_piece> pieces;
  const auto add = [&](Buffer values) { pieces.push_back({values.size * sizeof(float), checksum(values)}); };
  for (std::size_t first = 0; first < size_; first += staging_.size) add(fetch_segment(first));
  const std::size_t statistics_piece = pieces.size();
  if (with_statistics && statistics_.size > 0) add(fetch_statistics());

  const auto read = [&](std::size_t piece, std::span<std::byte> to) {
    const Buffer values =
        piece == statistics_piece ? fetch_statistics() : fetch_segment(piece * staging_.size);
    std::ranges::copy(std::as_bytes(values.span()), to.begin());
  };
  const auto write = [&](std::size_t piece, std::span<const std::byte> from) {
    const Buffer values =
        piece == statistics_piece ? statistics_ : staging_.slice(0, from.size() / sizeof(float));
    std::ranges::copy(from, std::as_writable_bytes(values.span()).begin());
    if (piece == statistics_piece) return storage_.put(Role::statistics, 0, values);
    storage_.put(Role::parameters, piece * staging_.size, values);
  };
  copier_.run({.pieces = pieces, .source = source, .receives = receive, .read = read, .write = write});
}

std::uint32_t Replica::checksum(Buffer buffer, std::uint32_t before) {
  return buffer.size == 0 ? before : crc32c(std::as_bytes(buffer.span()), before);
}

bool Replica::reconcile(double weight) {
  bool finite = true;
  std::uint32_t sum = 0;
  for (std::size_t first = 0; first < size_; first += staging_.size) {
    const Buffer segment = fetch_segment(first);
    finite = finite && ops::all_finite(segment);
    sum = checksum(segment, sum);
  }
  const auto ranks = all_gather(std::array{finite ? weight : 0, static_cast<double>(sum),
                                           static_cast<double>(checksum(fetch_statistics()))});
  const auto differ_in = [&](std::size_t field) {
    return std::ranges::any_of(ranks, [&](const auto& rank) { return rank[field] != ranks[0][field]; });
  };
  if (differ_in(1)) {
    // If most contributing ranks hold the same model, as under synchronous training, it is copied as it is:
    // averaging would round it, and any other model is outdated or corrupt.
    const auto contributors = std::ranges::count_if(ranks, [](const auto& rank) { return rank[0] > 0; });
    const auto majority = std::ranges::find_if(ranks, [&](const auto& candidate) {
      const auto agrees = [&](const auto& rank) { return rank[0] > 0 && rank[1] == candidate[1]; };
      return 2 * std::ranges::count_if(ranks, agrees) > contributors;
    });
    const Snapshot own = snapshot();  // the node's buffers have been freed
    try {
      if (majority != ranks.end()) {
        copy_model(static_cast<int>(majority - ranks.begin()), /*receive=*/true, /*with_statistics=*/false);
      } else {
        average_segments(finite ? weight : 0);
      }
    } catch (...) {  // a lost peer must not leave a partial result
      restore(own);
      throw;
    }
  }
  if (differ_in(2)) average_statistics();
  std::set<double> contributed;
  for (const auto& rank : ranks) {
    if (rank[0] > 0) contributed.insert(rank[1]);
  }
  return contributed.size() > 1;
}

std::vector<int> Replica::repair(Health health) {
  constexpr double tolerance = 1e-2;  // optimizers with stochastic rounding let replicas differ slightly
  double squared_norm = 0;
  for (std::size_t first = 0; first < size_; first += staging_.size) {
    const Buffer segment = fetch_segment(first);
    squared_norm += ops::dot(segment, segment);
  }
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
