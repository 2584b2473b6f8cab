// Typed values for methods and their components. Each stands for the spec string that names it on the command
// line, and is validated when a session or a simulation uses it. docs/reference/components.md lists them all.
//
// These values only describe a method. To train with one, pass it to tacit/session.h or tacit/simulator.h.
//
//   const auto method = tacit::Method::gossip_pga(8, tacit::Topology::ring());
//   const tacit::Method same = "gossip-pga(period=8, topology=ring)";
#pragma once

#include <array>
#include <charconv>
#include <concepts>
#include <stdexcept>
#include <string>
#include <type_traits>
#include <utility>

#include "tacit/extension.h"

namespace tacit {
inline namespace api {

// Any failure of the library. tacit.h lists those after which a session remains usable.
class Error : public std::runtime_error {
 public:
  Error(tacit_status status, const std::string& message) : std::runtime_error(message), status_(status) {}
  [[nodiscard]] tacit_status status() const { return status_; }

  // Returns the result of a function of the C API, or throws if it has failed.
  static int check(int result) {
    if (result < 0) throw Error(static_cast<tacit_status>(result), tacit_last_error());
    return result;
  }

 private:
  tacit_status status_;
};

namespace detail {

// Returns text that the library parses to the same number, whatever the locale.
template <class Number>
std::string format_number(Number value) {
  std::array<char, 64> digits{};
  return {digits.data(), std::to_chars(digits.data(), digits.data() + digits.size(), value).ptr};
}

}  // namespace detail

// A name with arguments.
template <class Derived>
class Spec {
 public:
  explicit Spec(std::string text) : text_(std::move(text)) {}

  [[nodiscard]] const std::string& text() const { return text_; }

  // Returns a copy with a further argument: a number, a Boolean, a word or another Spec.
  template <class Value>
  [[nodiscard]] Derived with(const std::string& name, const Value& value) const {
    std::string start = text_ + '(';
    if (text_.ends_with(')')) start = text_.substr(0, text_.size() - 1) + (text_.ends_with("()") ? "" : ", ");
    return Derived(start + name + '=' + format(value) + ')');
  }

 protected:
  template <class Class>
  static Derived add(const std::string& name) {
    const extension::Factory factory = extension::factory_of<Class>();
    Error::check(tacit_add_extension(name.c_str(), &factory));
    return Derived(name);
  }

 private:
  template <class Value>
  static std::string format(const Value& value) {
    if constexpr (std::is_same_v<Value, bool>) {
      return value ? "true" : "false";
    } else if constexpr (std::is_arithmetic_v<Value>) {
      return detail::format_number(value);
    } else if constexpr (std::is_convertible_v<Value, std::string>) {
      return value;
    } else {
      return value.text();
    }
  }

  std::string text_;
};

// The graph on which nodes gossip.
class Topology : public Spec<Topology> {
 public:
  using Spec::Spec;

  static Topology ring() { return Topology("ring"); }
  static Topology grid() { return Topology("grid"); }
  static Topology torus() { return Topology("torus"); }
  static Topology hypercube() { return Topology("hypercube"); }
  static Topology exponential() { return Topology("exponential"); }
  static Topology one_peer() { return Topology("one_peer"); }
  static Topology complete() { return Topology("complete"); }
  static Topology random(int degree) { return Topology("random").with("degree", degree); }
  // Gives your own class a name in this process, and returns it.
  template <std::derived_from<extension::TopologyRule> Class>
  static Topology of(const std::string& name) {
    return add<Class>(name);
  }
};

// The steps after which all nodes average their models.
class Schedule : public Spec<Schedule> {
 public:
  using Spec::Spec;

  static Schedule never() { return Schedule("never"); }
  static Schedule every(long period) { return Schedule("every").with("period", period); }
  static Schedule aga(long initial_period = 4) { return adaptive("aga", initial_period); }
  static Schedule lupa(long initial_period = 16) { return adaptive("lupa", initial_period); }
  static Schedule adpsgd(long initial_period = 4) { return adaptive("variance", initial_period); }
  // Averages gradients for some steps, and then follows another schedule.
  static Schedule warmup(long steps, const Schedule& then) {
    return Schedule("warmup").with("steps", steps).with("then", then);
  }
  template <std::derived_from<extension::PeriodRule> Class>
  static Schedule of(const std::string& name) {
    return add<Class>(name);
  }

 private:
  static Schedule adaptive(const char* name, long period) {
    return Schedule(name).with("initial_period", period);
  }
};

// The compression of messages.
class Codec : public Spec<Codec> {
 public:
  using Spec::Spec;

  static Codec dense() { return Codec("dense"); }
  static Codec bf16() { return Codec("bf16"); }
  static Codec int8() { return Codec("int8"); }
  static Codec sign() { return Codec("sign"); }
  static Codec qsgd(int bits) { return Codec("qsgd").with("bits", bits); }
  static Codec topk(double density) { return Codec("topk").with("density", density); }
  static Codec powersgd(int rank) { return Codec("powersgd").with("rank", rank); }
  template <std::derived_from<extension::StatelessCodec> Class>
  static Codec of(const std::string& name) {
    return add<Class>(name);
  }
};

class Method : public Spec<Method> {
 public:
  // NOLINTBEGIN(google-explicit-constructor): a spec string is a method
  Method(std::string text) : Spec(std::move(text)) {}
  Method(const char* text) : Spec(text) {}
  // NOLINTEND(google-explicit-constructor)

  // The default method, `auto`.
  static Method automatic() { return "auto"; }
  static Method parallel(const Codec& codec = Codec::dense()) {
    return Method("parallel").with("gradients", codec);
  }
  static Method local(const Schedule& schedule) { return Method("local").with("schedule", schedule); }
  // Gossips in each step that does not end in a global average.
  static Method gossip(const Topology& topology, const Schedule& schedule = Schedule::never()) {
    return Method("gossip").with("topology", topology).with("schedule", schedule);
  }
  static Method diloco(long period) { return Method("diloco").with("period", period); }

  // The papers' methods, as published.
  static Method gossip_pga(long period = 6, const Topology& topology = Topology::one_peer()) {
    return Method("gossip-pga").with("period", period).with("topology", topology);
  }
  static Method gossip_aga(long initial_period = 4, const Topology& topology = Topology::one_peer()) {
    return Method("gossip-aga").with("initial_period", initial_period).with("topology", topology);
  }
  static Method lupa(long initial_period = 16) {
    return Method("lupa").with("initial_period", initial_period);
  }
  static Method lupa_fixed(long batch_size) { return Method("lupa-fixed").with("batch", batch_size); }
  static Method adpsgd(long initial_period = 4) {
    return Method("adpsgd").with("initial_period", initial_period);
  }
  static Method a2sgd() { return "a2sgd"; }

  // Return a copy that compresses the messages of global averages, or those of gossip.
  [[nodiscard]] Method with_average_codec(const Codec& codec) const { return with("global_codec", codec); }
  [[nodiscard]] Method with_gossip_codec(const Codec& codec) const { return with("codec", codec); }
};

using Record = tacit_record;

}  // namespace api
}  // namespace tacit
