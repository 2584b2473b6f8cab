#include "study/formula.h"

#include <algorithm>
#include <charconv>
#include <chrono>
#include <cmath>

#include "method/timetable.h"
#include "session/sample.h"
#include "runner/table.h"
#include "study/experiment.h"

namespace tacit::study {
namespace {

using Formulas = std::vector<Formula>;
constexpr double infinity = std::numeric_limits<double>::infinity();

template <auto member>
double of_row(const Formulas& /*none*/, Place place) {
  return place.at() == nullptr ? unknown : static_cast<double>(place.at()->*member);
}
template <auto member>
double of_panel(const Formulas& /*none*/, Place place) {
  return static_cast<double>(place.panel->*member);
}
template <double (*function)(double)>
double of_number(const Formulas& arguments, Place place) {
  return function(arguments[0](place));
}

double steps(const Formulas& /*none*/, Place place) {
  return static_cast<double>(place.at() == nullptr ? place.panel->steps : place.at()->steps);
}

// Share of the steps that end in a global average: of the run, or before it as the schedule or the paper
// says.
double averaged(const Formulas& /*none*/, Place place) {
  const Row* const row = place.at();
  if (row == nullptr || !row->runs.empty()) return place.sampled(averaged_share);
  const Method method = make_method(row->recipe);
  if (method.schedule->adapts()) return place.number("paper.averaged");
  Layout any;
  any.add("model", 1, 1000);
  return footprint(method, any, place.panel->nodes, {960, 0, place.panel->nodes}).averaged;
}

// Averages with everybody, of gradients or of models.
double rounds(const Formulas& /*none*/, Place place) {
  const bool gradients = place.at() != nullptr && place.at()->recipe.gradients.name != "none";
  return place.sampled([](const Sample& sample) {
    return static_cast<double>(sample.averages);
  }) + (gradients ? place.sampled([](const Sample& sample) { return static_cast<double>(sample.step); }) : 0);
}

// At the last sample up to a step; nothing is known beyond the end.
double at(const Formulas& arguments, Place place) {
  const double step = arguments[0](place);
  const auto samples = place.samples();
  const auto after = std::partition_point(samples.begin(), samples.end(), [&](const Sample& sample) {
    return static_cast<double>(sample.step) <= step;
  });
  if (after == samples.begin() || static_cast<double>(samples.back().step) < step) return unknown;
  place.sample = static_cast<std::size_t>(after - samples.begin()) - 1;
  return arguments[1](place);
}

// Mean over so many samples around this one.
double around(const Formulas& arguments, Place place) {
  const auto window = static_cast<std::size_t>(arguments[0](place));
  const std::size_t size = place.samples().size(), now = std::min(place.sample, size - 1);
  const std::size_t first = now - std::min(now, window / 2), end = std::min(size, first + window);
  double sum = 0;
  for (place.sample = first; place.sample < end; ++place.sample) sum += arguments[1](place);
  return sum / static_cast<double>(end - first);
}

double previous(const Formulas& arguments, Place place) {
  place.sample = std::max<std::size_t>(1, std::min(place.sample, place.samples().size() - 1)) - 1;
  return arguments[0](place);
}

// Over seeds, each reckoned for itself.
Spread over_seeds(const Formulas& arguments, Place place) {
  std::vector<double> values;
  const std::size_t runs = place.at() == nullptr ? 0 : place.at()->runs.size();
  for (place.run = 0; place.run < runs; ++place.run) values.push_back(arguments[0](place));
  return {spread_of(values).mean, runs > 1 ? spread_of(values).deviation : unknown};
}

// The greatest over all samples of all seeds.
double most(const Formulas& arguments, Place place) {
  double found = -infinity;
  const std::size_t runs = place.at() == nullptr ? 0 : place.at()->runs.size();
  for (place.run = 0; place.run < runs; ++place.run) {
    const std::size_t samples = place.samples().size();
    for (place.sample = 0; place.sample < samples; ++place.sample) {
      found = std::max(found, arguments[0](place));
    }
  }
  return found == -infinity ? unknown : found;
}

// Accuracy in percent; of texts, and where there is none, the loss.
double score(const Formulas& /*none*/, Place place) {
  if (!place.panel->by_accuracy) return place.sampled([](const Sample& sample) { return sample.loss; });
  return 100 * place.sampled([](const Sample& sample) { return sample.accuracy; });
}

// How much better that is than the first row's.
double ahead(const Formulas& none, Place place) {
  const double more = score(none, place) - score(none, place.in("first"));
  return place.panel->by_accuracy ? more : -more;
}

// What is called close: a point of accuracy, or a hundredth of the first row's loss.
double near(const Formulas& none, Place place) {
  return place.panel->by_accuracy ? 1 : 0.01 * score(none, place.in("first"));
}

// The part of the run after which the row is close to where the first one ends.
double target(const Formulas& none, Place place) {
  const std::size_t samples = place.samples().size();
  for (place.sample = 0; place.sample < samples; ++place.sample) {
    if (ahead(none, place) < -near(none, place)) continue;
    return static_cast<double>(place.sample) / static_cast<double>(samples - 1);
  }
  return unknown;
}

// The step from which on the error stays within a share of the first row's; infinite if it never does.
double transient(const Formulas& arguments, Place place) {
  const auto samples = place.samples(), reference = place.in("first").samples();
  if (samples.empty() || samples.size() != reference.size()) return unknown;
  const double most = 1 + arguments[0](place);
  std::size_t settled = samples.size();
  while (settled > 0 && samples[settled - 1].error <= most * reference[settled - 1].error) --settled;
  return settled == samples.size() ? infinity : static_cast<double>(samples[settled].step);
}

// Rate times spread summed over a run, which bounds its error. A step that ends in an average counts with the
// spread just before it, or with none.
template <bool unaveraged>
double spreads(const Formulas& /*none*/, Place place) {
  return place.mean([](const Run& run) {
    double sum = 0;
    auto average = run.heard.begin();
    for (std::size_t k = 0; k + 1 < run.samples.size(); ++k) {
      const bool averaged = average != run.heard.end() && average->step == run.samples[k].step;
      const double before = averaged ? average->spread : run.samples[k + 1].consensus;
      sum += run.samples[k].rate * (unaveraged ? before : run.samples[k].consensus);
      if (averaged) ++average;
    }
    return sum;
  });
}

// On the machine of the paper, which waited for every message that did not fly while it computed.
double hours(const Formulas& none, Place place) {
  if (place.at() == nullptr) return unknown;
  const Method method = make_method(place.at()->recipe);
  const double models = averaged(none, place);
  const double compute_s = place.number("machine.compute_s");
  const double gossip_s = method.gossips() ? (1 - models) * place.number("machine.gossip_s") : 0;
  const double average_s = (method.shares_gradients() ? 1 : models) * place.number("machine.average_s");
  const double step_s =
      average_s + (method.recipe.lag > 0 ? std::max(compute_s, gossip_s) : compute_s + gossip_s);
  return place.at()->length * place.number("machine.steps") * step_s / 3600;
}

// Steps that ended in a global average after the first epoch, which is short in the papers' long runs.
double later_share(const Place& place) {
  const auto samples = place.samples();
  for (const Sample& sample : samples) {
    if (!(sample.epoch >= 1) || sample.step >= samples.back().step) continue;
    return static_cast<double>(samples.back().averages - sample.averages) /
           static_cast<double>(samples.back().step - sample.step);
  }
  return averaged({}, place);
}

// exchange(NODES, SECONDS A MESSAGE, SECONDS A BYTE): of what a node sends in a step with the paper's
// network.
double exchange(const Formulas& arguments, Place place) {
  const Layout& layout = place.panel->paper;
  if (place.at() == nullptr || layout.parts.empty()) return unknown;
  constexpr long steps = 960;  // whole periods of all constant schedules
  const Method method = make_method(place.at()->recipe);
  const int nodes = static_cast<int>(arguments[0](place));
  const Footprint sent = footprint(method, layout, nodes, {steps, 0, nodes});
  const bool adapts = method.schedule->adapts() && !method.gossips() && sent.period > 0;
  const double factor = adapts ? later_share(place) * static_cast<double>(sent.period) : 1;
  return factor * (sent.messages_per_step * arguments[1](place) + sent.bytes_per_step * arguments[2](place));
}

// Seconds in which this machine's core writes a gradient of the paper's network and reads it; 0 where the
// gradient itself travels.
double coding_s(const Formulas& /*none*/, Place place) {
  const Layout& layout = place.panel->paper;
  if (place.at() == nullptr || layout.parts.empty()) return unknown;
  const Method method = make_method(place.at()->recipe);
  const Codec& codec = *method.gradients;
  if (!method.shares_gradients() || codec.element_type()) return 0;
  std::vector<float> gradient(layout.size()), memory(codec.biased() ? layout.size() : 0), sum(layout.size());
  const Key key(1);
  for (std::size_t i = 0; i < gradient.size(); ++i) gradient[i] = static_cast<float>(key.uniform(i) - 0.5);
  const auto coder = codec.start(layout);
  Bytes message;
  double least = 0;
  for (int time = 0; time < 2; ++time) {  // the first one touches the memory
    const auto begin = std::chrono::steady_clock::now();
    coder->write(0, {time, key, key}, {gradient, memory}, message);
    coder->read(message, 1, codec.corrects() ? Vec(gradient) : Vec(sum));
    least = std::chrono::duration<double>(std::chrono::steady_clock::now() - begin).count();
  }
  return least;
}

// A word of the language: a number, or a function of others.
struct Word {
  std::string_view name;
  std::size_t arguments;
  double (*value)(const Formulas& arguments, Place place);
};

constexpr Word words[] = {
    {"steps", 0, steps},
    {"length", 0, of_row<&Row::length>},
    {"rate", 0, of_row<&Row::rate>},
    {"parameters", 0, of_row<&Row::parameters>},
    {"message_bytes", 0, of_row<&Row::message_bytes>},
    {"coding_s", 0, coding_s},
    {"nodes", 0, of_panel<&Panel::nodes>},
    {"trials", 0, of_panel<&Panel::trials>},
    {"resized", 0, of_panel<&Panel::resized>},
    {"latency_us", 0, [](const Formulas&, Place place) { return place.panel->choices.latency_us; }},
    {"gbit_per_s", 0, [](const Formulas&, Place place) { return place.panel->choices.gbit_per_s; }},
    {"reached_s", 0,
     [](const Formulas&, Place place) { return place.mean([](const Run& run) { return run.reached_s; }); }},
    {"averaged", 0, averaged},
    {"rounds", 0, rounds},
    {"score", 0, score},
    {"ahead", 0, ahead},
    {"near", 0, near},
    {"target", 0, target},
    {"hours", 0, hours},
    {"spread_before", 0, spreads<true>},
    {"spread_after", 0, spreads<false>},
    {"transient", 1, transient},
    {"exchange", 3, exchange},
    {"abs", 1, of_number<std::abs>},
    {"ceil", 1, of_number<std::ceil>},
    {"floor", 1, of_number<std::floor>},
    {"round", 1, of_number<std::round>},
    {"sqrt", 1, of_number<std::sqrt>},
    {"max", 2, [](const Formulas& of, Place place) { return std::max(of[0](place), of[1](place)); }},
    {"mean", 1, [](const Formulas& of, Place place) { return over_seeds(of, place).mean; }},
    {"deviation", 1, [](const Formulas& of, Place place) { return over_seeds(of, place).deviation; }},
    {"most", 1, most},
    {"at", 2, at},
    {"around", 2, around},
    {"previous", 1, previous},
};

struct Operator {
  std::string_view symbol;
  int binds;  // the more, the earlier it is reckoned
  double (*of)(double, double);
};

// Longer symbols stand before those that they begin with.
constexpr Operator operators[] = {
    {"<=", 1, [](double a, double b) { return a <= b ? 1.0 : 0.0; }},
    {">=", 1, [](double a, double b) { return a >= b ? 1.0 : 0.0; }},
    {"==", 1, [](double a, double b) { return a == b ? 1.0 : 0.0; }},
    {"!=", 1, [](double a, double b) { return a != b ? 1.0 : 0.0; }},
    {"<", 1, [](double a, double b) { return a < b ? 1.0 : 0.0; }},
    {">", 1, [](double a, double b) { return a > b ? 1.0 : 0.0; }},
    {"+", 2, [](double a, double b) { return a + b; }},
    {"-", 2, [](double a, double b) { return a - b; }},
    {"*", 3, [](double a, double b) { return a * b; }},
    {"/", 3, [](double a, double b) { return a / b; }},
    {"^", 4, [](double a, double b) { return std::pow(a, b); }},
};

// Recursive descent; what has been read becomes a function at once.
class FormulaReader {
 public:
  explicit FormulaReader(std::string_view text) : text_(text), rest_(text) { takes(""); }

  Formula all() {
    Formula formula = terms(1);
    if (!rest_.empty()) refuse();
    return formula;
  }

 private:
  [[noreturn]] void refuse() const {
    fail("'{}' cannot be read{}; write a formula like loss[PGA] / loss[gossip] - 1", text_,
         rest_.empty() ? " to its end" : fmt::format(" from '{}' on", rest_));
  }

  // Takes the symbol and the blanks behind it, if it comes next.
  bool takes(std::string_view symbol) {
    if (!rest_.starts_with(symbol)) return false;
    rest_.remove_prefix(symbol.size());
    rest_.remove_prefix(std::min(rest_.find_first_not_of(" \n"), rest_.size()));
    return true;
  }
  void expect(std::string_view symbol) {
    if (!takes(symbol)) refuse();
  }

  // Operands joined by operators that bind at least so much.
  Formula terms(int least) {
    Formula left = operand();
    while (true) {
      const auto* const found =
          std::find_if(std::begin(operators), std::end(operators),
                       [&](const Operator& one) { return one.binds >= least && takes(one.symbol); });
      if (found == std::end(operators)) return left;
      left = [left, right = terms(found->binds + 1), of = found->of](const Place& place) {
        return of(left(place), right(place));
      };
    }
  }

  Formula operand() {
    if (takes("-")) return [of = operand()](const Place& place) { return -of(place); };
    Formula found;
    if (takes("(")) {
      found = terms(1);
      expect(")");
    } else {
      found = number();
    }
    while (takes("[")) {
      const std::string row(rest_.substr(0, rest_.find(']')));
      takes(row);
      expect("]");
      found = [of = std::move(found), row](const Place& place) { return of(place.in(row)); };
    }
    return found;
  }

  Formula number() {
    double value = 0;
    const auto [stop, bad] = std::from_chars(rest_.data(), rest_.data() + rest_.size(), value);
    if (bad != std::errc()) return named();
    takes(rest_.substr(0, static_cast<std::size_t>(stop - rest_.data())));
    return [value](const Place& /*place*/) { return value; };
  }

  // A word of the language, a number of samples, or with a dot a key of the file.
  Formula named() {
    const std::string name(
        rest_.substr(0, rest_.find_first_not_of("abcdefghijklmnopqrstuvwxyz0123456789_.")));
    if (name.empty()) refuse();
    takes(name);
    if (name.find('.') != std::string::npos) return [name](const Place& place) { return place.number(name); };
    std::vector<std::string> known;
    for (const Word& word : words) {
      if (word.name == name) return called(word);
      known.emplace_back(word.name);
    }
    for (const Field& field : fields()) {
      // val/loss is loss, and train/loss is train_loss.
      const std::string_view group = field.name.substr(0, field.name.find('/') + 1);
      const std::string own =
          (group == "train/" ? "train_" : "") + std::string(field.name.substr(group.size()));
      if (own == name) return [get = field.get](const Place& place) { return place.sampled(get); };
      known.push_back(own);
    }
    fail("no number '{}'{}", name, suggestion(name, known));
  }

  Formula called(const Word& word) {
    Formulas arguments;
    for (std::size_t k = 0; k < word.arguments; ++k) {
      expect(k == 0 ? "(" : ",");
      arguments.push_back(terms(1));
    }
    if (!arguments.empty()) expect(")");
    return [value = word.value, arguments](const Place& place) { return value(arguments, place); };
  }

  std::string_view text_, rest_;
};

}  // namespace

Formula parse_formula(std::string_view text) {
  return FormulaReader(text).all();
}

}  // namespace tacit::study
