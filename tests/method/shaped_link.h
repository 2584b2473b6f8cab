// A model of four nodes behind traffic shapers, which drives the `auto` schedule without training.
#pragma once

#include <algorithm>
#include <array>
#include <random>

#include "method/round_schedule.h"
#include "optimizers/optimizers.h"

namespace tacit::test {

// Two effects make it hard to measure. A token bucket delivers a burst at once, so the link seems fast until
// it is saturated. And nodes drift apart until the first one waits for the last, which then finds all
// messages already there.
class ShapedLink {
 public:
  static constexpr double step_s = 0.05;
  struct Settings {
    double elements = 1e5;
    double burst_bytes = 3000;
    double straggler = 0;  // by how much one node's steps are longer
    double jitter = 0;     // the mean of a random delay per round, in steps
    unsigned seed = 0;
  };

  // The probe overestimates the rate twofold. Rates are in bytes per second.
  ShapedLink(const Settings& settings, double rate) : settings_(settings), random_(settings.seed) {
    schedule_.on_probe(
        0, {.elements = settings.elements, .s_per_byte = 0.5 / rate, .step_s = step_s, .overlaps = true});
  }

  // Runs a round, and returns the fraction of `rate` that it would use if no node waited.
  double round(double rate) {
    const long step = steps;
    const double bytes = schedule_.at(step).message.bits / 8 * settings_.elements;
    RoundTimes times{bytes, 1e9, 1e9, step_s * (1 + settings_.straggler), 0, true};
    schedule_.on_average(
        {.step = step, .loss = 0, .consensus_distance = 0, .lr = 0, .times = unreported_[0]});
    for (++steps; steps < schedule_.delay_timing().due_step;) schedule_.at(steps++);
    const double period_s = static_cast<double>(steps - step) * step_s;

    for (std::size_t k = 0; k < nodes; ++k) send(k, bytes + overhead_bytes, rate);
    for (std::size_t k = 0; k < nodes; ++k) {
      Node& node = nodes_[k];
      const double posted_s = node.now_s;
      const double compute_s = period_s * (k == 0 ? 1 + settings_.straggler : 1) + random_delay_s();
      node.now_s = std::max(posted_s + compute_s, node.received_s);
      const double confirmed_s = std::min(node.now_s, nodes_[(k + nodes - 1) % nodes].received_s);
      times.received_s = std::min(times.received_s, std::max(1e-4, node.received_s - posted_s));
      times.confirmed_s = std::min(times.confirmed_s, confirmed_s - posted_s + 1e-4 + random_delay_s() / 4);
    }
    unreported_ = {unreported_[1], times};
    sent_bytes += 3 * (bytes + overhead_bytes);
    return 3 * (bytes + overhead_bytes) / (rate * period_s);
  }

  [[nodiscard]] double now_s() const { return nodes_[0].now_s; }

  long steps = 0;
  double sent_bytes = 0;  // by one node

 private:
  static constexpr std::size_t nodes = 4;
  static constexpr double overhead_bytes = 350;  // scalars, headers and acknowledgments
  struct Node {
    double now_s = 0, received_s = 0;
    double tokens = 0, sent_s = 0;  // when its last message left
  };

  double random_delay_s() {
    return -settings_.jitter * step_s * std::log1p(-static_cast<double>(random_()) / 0x1p32);
  }
  void send(std::size_t rank, double bytes, double rate) {
    Node& sender = nodes_[rank];
    const double idle_s = std::max(0.0, sender.now_s - sender.sent_s);
    sender.tokens = std::min(settings_.burst_bytes, sender.tokens + idle_s * rate);
    sender.sent_s += idle_s;
    for (std::size_t k = 1; k < nodes; ++k) {
      Node& receiver = nodes_[(rank + k) % nodes];
      sender.sent_s += std::max(0.0, bytes - sender.tokens) / rate;
      sender.tokens = std::max(0.0, sender.tokens - bytes);
      receiver.received_s = std::max(receiver.received_s, sender.sent_s);
    }
  }

  const Settings settings_;
  std::mt19937 random_;
  const MethodConfig method_ = make_method(load_recipe("auto"));
  RoundSchedule schedule_{method_, {.nodes = nodes}};
  std::array<Node, nodes> nodes_;
  std::array<RoundTimes, 2> unreported_;
};

}  // namespace tacit::test
