// The interfaces with which you add a period rule, a topology or a codec. See docs/guides/extensions.md.
//
// An extension only computes: tacit does all communication. These interfaces leave out codecs with state and
// graphs that are random in each round, which must be built into tacit; see CONTRIBUTING.md.
//
// Derive a class from one of the interfaces. Its constructor takes `Arguments&` or nothing. Then either
//   - pass it to Schedule::of, Topology::of or Codec::of from tacit/method.h, or
//   - write TACIT_EXTENSION(Class) after it, and compile the file to a shared library. That needs only this
//     header. The library's path then works in any method, as in 'gossip-pga(topology=./wheel.so)'.
//
// An exception ends the run with its message. tacit validates all results, and compares them between ranks.
// Use the same C++ standard library as tacit.
#pragma once

#include <algorithm>
#include <compare>
#include <cstddef>
#include <cstdint>
#include <set>
#include <span>
#include <string_view>
#include <type_traits>
#include <utility>
#include <vector>

#include "tacit/tacit.h"

namespace tacit::extension {

// The arguments in a spec string, as in ./topk.so(density=0.1). Valid only during the constructor.
class Arguments {
 public:
  virtual double number(std::string_view name, double default_value) = 0;
  virtual long integer(std::string_view name, long default_value) = 0;

 protected:
  ~Arguments() = default;
};

// Saves or loads the variables that it is given, for a checkpoint or for a rank that joins.
class State {
 public:
  virtual ~State() = default;
  virtual void scalar(std::string_view name, double& value) = 0;
  virtual void scalar(std::string_view name, std::int64_t& value) = 0;
};

// Chooses the number of steps between global averages. Each node has its own object, and all must decide
// alike, so a rule may depend only on what these functions receive.
class PeriodRule {
 public:
  // The optional inputs that a rule reads. The others are NaN, or 0 for `run_length`.
  struct Needs {
    bool loss = true;
    bool consensus_distance = false;
    bool run_length = false;
    bool times = false;
  };

  struct Run {
    long steps;
    long steps_per_epoch;  // 0 if unknown
    int nodes;
  };

  // The statistics of a global average, which are bitwise identical on all nodes.
  struct Average {
    long step;                  // after which it was due, counted from 0
    long period;                // the current one
    double loss;                // the mean over all nodes' batches since the previous average
    double consensus_distance;  // the mean of |x_i - mean x|^2 before the average
    double lr, previous_lr;     // of this step and of the one before
    double compute_s;           // per step
    double wait_s;              // since the previous average
    long in_flight_steps;       // 0 unless the average has overlapped with training
  };

  struct Decision {
    // The log shows `why`, which must be a string literal, and `measurement` with a change of the period.
    // NOLINTNEXTLINE(google-explicit-constructor): a rule may return a plain number
    Decision(double steps, std::string_view why = "rule", double measurement = 0)
        : period(steps), reason(why), value(measurement) {}

    double period;  // positive; it is rounded up
    std::string_view reason;
    double value;
  };

  virtual ~PeriodRule() = default;
  [[nodiscard]] virtual Needs needs() const { return {}; }
  // Returns the first period. Called once, before the following functions.
  virtual long start(const Run& run) = 0;
  // Returns the number of initial steps that each end in an average, without a call of next().
  [[nodiscard]] virtual long synchronous_steps() const { return 0; }
  // Returns the next period.
  virtual Decision next(const Average& average) = 0;
  // Passes each variable that next() changes to `state`.
  virtual void serialize(State& state) = 0;
};

// An entry of the mixing matrix W: node `to` applies `weight` to the model that it receives from `from`.
struct Link {
  int to, from;
  double weight;

  auto operator<=>(const Link&) const = default;
};

// An undirected edge.
struct Edge {
  int a, b;

  auto operator<=>(const Edge&) const = default;
};

// Defines which nodes gossip.
class TopologyRule {
 public:
  virtual ~TopologyRule() = default;
  // Returns the number of rounds after which W repeats.
  [[nodiscard]] virtual long rounds(int /*nodes*/) const { return 1; }
  // Returns W's entries outside its diagonal, for at least two nodes. The diagonal makes each column sum to
  // one. If the rows do not, tacit uses push-sum.
  [[nodiscard]] virtual std::vector<Link> links(int nodes, long round) const = 0;
};

// Returns the links of an undirected graph with Metropolis-Hastings weights, 1 / (1 + the larger degree).
// Ignores self-loops and duplicate edges.
inline std::vector<Link> metropolis(int nodes, const std::vector<Edge>& edges) {
  std::set<std::pair<int, int>> distinct;
  std::vector<int> degrees(static_cast<std::size_t>(nodes));
  const auto degree = [&degrees](int node) -> int& { return degrees.at(static_cast<std::size_t>(node)); };
  for (const auto& [a, b] : edges) {
    if (a == b || !distinct.emplace(std::min(a, b), std::max(a, b)).second) continue;
    ++degree(a);
    ++degree(b);
  }
  std::vector<Link> links;
  for (const auto& [a, b] : distinct) {
    const double weight = 1.0 / (1 + std::max(degree(a), degree(b)));
    links.push_back({a, b, weight});
    links.push_back({b, a, weight});
  }
  return links;
}

// Compresses gradients, updates or gossip. A vector may be the whole model or a slice of any size. Nodes
// share the object, possibly on several threads.
class StatelessCodec {
 public:
  // The compression error of earlier messages, and the factor that applies to it in each round.
  struct Feedback {
    std::span<float> residual;
    float decay;
  };

  virtual ~StatelessCodec() = default;
  // Returns whether the codec needs error feedback. An unbiased one is right on average over the seeds.
  [[nodiscard]] virtual bool is_biased() const { return true; }
  [[nodiscard]] virtual std::size_t message_bytes(std::size_t elements) const = 0;
  // Writes the message. Any randomness must come from `seed`, which differs between nodes and rounds.
  virtual void encode(std::span<const float> values, std::uint64_t seed,
                      std::span<std::byte> message) const = 0;
  // Adds `weight` times the decoded values to `sum`. Check any index in a message, since it is from a peer.
  virtual void decode(std::span<const std::byte> message, float weight, std::span<float> sum) const = 0;

  // Encodes the values plus the residual, and leaves the error in the residual. Override it only for speed.
  virtual void encode_with_feedback(std::span<const float> values, const Feedback& feedback,
                                    std::uint64_t seed, std::span<std::byte> message) const {
    for (std::size_t i = 0; i < values.size(); ++i)
      feedback.residual[i] = feedback.decay * feedback.residual[i] + values[i];
    encode(feedback.residual, seed, message);
    decode(message, -1, feedback.residual);
  }
};

// Creates the objects of an extension, which the caller owns. One of the functions is set.
struct Factory {
  int abi = TACIT_ABI;
  PeriodRule* (*period_rule)(Arguments&) = nullptr;
  TopologyRule* (*topology)(Arguments&) = nullptr;
  StatelessCodec* (*codec)(Arguments&) = nullptr;
};

template <class Interface, class Class>
Interface* create([[maybe_unused]] Arguments& arguments) {
  if constexpr (std::is_constructible_v<Class, Arguments&>) {
    return new Class(arguments);
  } else {
    return new Class();
  }
}

template <class Class>
constexpr Factory factory_of() {
  if constexpr (std::is_base_of_v<PeriodRule, Class>) {
    return {.period_rule = create<PeriodRule, Class>};
  } else if constexpr (std::is_base_of_v<TopologyRule, Class>) {
    return {.topology = create<TopologyRule, Class>};
  } else {
    return {.codec = create<StatelessCodec, Class>};
  }
}

}  // namespace tacit::extension

// Makes `name` refer to an extension in this process's spec strings. Thread-safe. Returns a tacit_status.
extern "C" int tacit_add_extension(const char* name, const tacit::extension::Factory* factory);

// Exports a class as the extension of a shared library.
#define TACIT_EXTENSION(Class)                                                                        \
  extern "C" __attribute__((visibility("default"))) const tacit::extension::Factory tacit_extension = \
      tacit::extension::factory_of<Class>()
