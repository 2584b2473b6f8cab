#include "simulator/clock.h"

#include <algorithm>
#include <bit>
#include <cmath>

namespace tacit {

double LinkModel::busy_s(double bytes) const {
  if (transfer_times.empty()) return bytes * s_per_byte;
  const auto above = std::ranges::lower_bound(transfer_times, bytes, {}, &TransferTime::bytes);
  if (above == transfer_times.end())
    return bytes / transfer_times.back().bytes * transfer_times.back().busy_s;
  const TransferTime below = above == transfer_times.begin() ? TransferTime{} : *(above - 1);
  return std::lerp(below.busy_s, above->busy_s, (bytes - below.bytes) / (above->bytes - below.bytes));
}

double NetworkModel::all_reduce_s(const Group& group, double bytes) const {
  const int n = group.count;
  if (n == 1) return 0;
  const LinkModel& base_link = link(group);
  const LinkModel& used = &base_link == &inter_host && all_reduce_link ? *all_reduce_link : base_link;
  const double full_s = used.busy_s(bytes), slices_s = used.busy_s(2.0 * (n - 1) / n * bytes);
  const int log2_n = std::bit_width(static_cast<unsigned>(n)) - 1;
  const bool is_power_of_two = std::has_single_bit(static_cast<unsigned>(n));
  switch (all_reduce) {
    case AllReduceAlgorithm::direct: return 2 * used.latency_s + slices_s;
    case AllReduceAlgorithm::ring: return 2.0 * (n - 1) * used.latency_s + slices_s;
    case AllReduceAlgorithm::halving: {
      const double inner = 1 << log2_n, remainder_s = is_power_of_two ? 0 : 2 * (used.latency_s + full_s);
      return 2 * log2_n * used.latency_s + 2 * (inner - 1) / inner * full_s + remainder_s;
    }
    case AllReduceAlgorithm::tree:
      return 2 * (log2_n + (is_power_of_two ? 0 : 1)) * (used.latency_s + full_s);
  }
  return 0;
}

double NodeClock::send(double busy_s) {
  sends_until_s = std::max(sends_until_s, now_s) + busy_s;
  return sends_until_s;
}

void NodeClock::receive(std::span<Arrival> arrivals) {
  std::ranges::sort(arrivals, {}, &Arrival::first_s);
  for (const Arrival& message : arrivals) {
    receives_until_s =
        std::max(message.last_s, std::max(receives_until_s, message.first_s()) + message.busy_s);
    now_s = std::max(now_s, receives_until_s);
  }
}

}  // namespace tacit
