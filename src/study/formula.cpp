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

// Returns the fraction of steps that end in a global average. Before the run it is predicted from the
// schedule, or taken from the paper if the schedule is adaptive.
double averaged(const Formulas& /*none*/, Place place) {
  const Row* const row = place.at();
  if (row == nullptr || !row->runs.empty()) return place.sampled(averaged_share);
  const Method method = make_method(row->recipe);
  if (method.schedule->adapts()) return place.number("paper.averaged");
  Layout any;
  any.add("model", 1, 1000);
  return footprint(method, any, place.panel->nodes, {960, 0, place.panel->nodes}).averaged;
}

// Returns the number of all-reduce rounds, of gradients or of models.
double rounds(const Formulas& /*none*/, Place place) {
  const bool gradients = place.at() != nullptr && place.at()->recipe.gradients.name != "none";
  return place.sampled([](const Sample& sample) {
    return static_cast<double>(sample.averages);
  }) + (gradients ? place.sampled([](const Sample& sample) { return static_cast<double>(sample.step); }) : 0);
}

// at(STEP, X) evaluates X at the last log record up to STEP. It is NaN after the end of the run.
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

// moving_average(COUNT, X) averages X over a centered window of log records.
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

// Evaluates the argument for each seed.
Spread over_seeds(const Formulas& arguments, Place place) {
  std::vector<double> values;
  const std::size_t runs = place.at() == nullptr ? 0 : place.at()->runs.size();
  for (place.run = 0; place.run < runs; ++place.run) values.push_back(arguments[0](place));
  return {spread_of(values).mean, runs > 1 ? spread_of(values).deviation : unknown};
}

// Returns the maximum over all log records of all seeds.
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

// Returns the accuracy in percent, or the loss for tasks that are not ranked by accuracy.
double score(const Formulas& /*none*/, Place place) {
  if (!place.panel->by_accuracy) return place.sampled([](const Sample& sample) { return sample.loss; });
  return 100 * place.sampled([](const Sample& sample) { return sample.accuracy; });
}

// Returns the improvement of the score over the first row.
double ahead(const Formulas& none, Place place) {
  const double more = score(none, place) - score(none, place.in("first"));
  return place.panel->by_accuracy ? more : -more;
}

// Returns one point of accuracy, or 1 % of the first row's loss.
double near(const Formulas& none, Place place) {
  return place.panel->by_accuracy ? 1 : 0.01 * score(none, place.in("first"));
}

// Returns the fraction of the run that the row needs to come within tolerance of the first row's final score.
double target(const Formulas& none, Place place) {
  const std::size_t samples = place.samples().size();
  for (place.sample = 0; place.sample < samples; ++place.sample) {
    if (ahead(none, place) < -near(none, place)) continue;
    return static_cast<double>(place.sample) / static_cast<double>(samples - 1);
  }
  return unknown;
}

// Returns the step from which the error stays within a fraction of the first row's, or infinity.
double transient(const Formulas& arguments, Place place) {
  const auto samples = place.samples(), reference = place.in("first").samples();
  if (samples.empty() || samples.size() != reference.size()) return unknown;
  const double most = 1 + arguments[0](place);
  std::size_t settled = samples.size();
  while (settled > 0 && samples[settled - 1].error <= most * reference[settled - 1].error) --settled;
  return settled == samples.size() ? infinity : static_cast<double>(samples[settled].step);
}

// Sums learning rate times consensus distance over a run, which bounds its error. A step that ends in an
// average contributes the distance either before or after that average.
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

// Predicts the training time on the paper's hardware. Only delayed gossip overlaps with computation.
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

// Returns the fraction of steps that ended in a global average, excluding the first epoch, which is
// negligible in the papers' long runs.
double later_share(const Place& place) {
  const auto samples = place.samples();
  for (const Sample& sample : samples) {
    if (!(sample.epoch >= 1) || sample.step >= samples.back().step) continue;
    return static_cast<double>(samples.back().averages - sample.averages) /
           static_cast<double>(samples.back().step - sample.step);
  }
  return averaged({}, place);
}

// comm_cost(NODES, COST_PER_MESSAGE, COST_PER_BYTE) is the cost of one node's traffic per step with the
// paper's model.
double exchange(const Formulas& arguments, Place place) {
  const Layout& layout = place.panel->paper;
  if (place.at() == nullptr || layout.parts.empty()) return unknown;
  constexpr long steps = 960;  // a multiple of all constant periods
  const Method method = make_method(place.at()->recipe);
  const int nodes = static_cast<int>(arguments[0](place));
  const Footprint sent = footprint(method, layout, nodes, {steps, 0, nodes});
  const bool adapts = method.schedule->adapts() && !method.gossips() && sent.period > 0;
  const double factor = adapts ? later_share(place) * static_cast<double>(sent.period) : 1;
  return factor * (sent.messages_per_step * arguments[1](place) + sent.bytes_per_step * arguments[2](place));
}

// Measures the seconds needed to encode and decode one gradient of the paper's model; 0 if uncompressed.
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
  for (int time = 0; time < 2; ++time) {  // the first pass warms up the memory
    const auto begin = std::chrono::steady_clock::now();
    coder->write(0, {time, key, key}, {gradient, memory}, message);
    coder->read(message, 1, codec.corrects() ? Vec(gradient) : Vec(sum));
    least = std::chrono::duration<double>(std::chrono::steady_clock::now() - begin).count();
  }
  return least;
}

// A built-in variable or function.
struct Word {
  std::string_view name;
  std::size_t arguments;
  double (*value)(const Formulas& arguments, Place place);
};

constexpr Word words[] = {
    {"steps", 0, steps},
    {"length", 0, of_row<&Row::length>},
    {"tuned_lr", 0, of_row<&Row::rate>},
    {"parameters", 0, of_row<&Row::parameters>},
    {"message_bytes", 0, of_row<&Row::message_bytes>},
    {"codec_s", 0, coding_s},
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
    {"improvement", 0, ahead},
    {"tolerance", 0, near},
    {"target", 0, target},
    {"hours", 0, hours},
    {"distance_before", 0, spreads<true>},
    {"distance_after", 0, spreads<false>},
    {"transient", 1, transient},
    {"comm_cost", 3, exchange},
    {"abs", 1, of_number<std::abs>},
    {"ceil", 1, of_number<std::ceil>},
    {"floor", 1, of_number<std::floor>},
    {"round", 1, of_number<std::round>},
    {"sqrt", 1, of_number<std::sqrt>},
    {"max", 2, [](const Formulas& of, Place place) { return std::max(of[0](place), of[1](place)); }},
    {"mean", 1, [](const Formulas& of, Place place) { return over_seeds(of, place).mean; }},
    {"stddev", 1, [](const Formulas& of, Place place) { return over_seeds(of, place).deviation; }},
    {"peak", 1, most},
    {"at", 2, at},
    {"moving_average", 2, around},
    {"previous", 1, previous},
};

struct Operator {
  std::string_view symbol;
  int binds;  // higher binds tighter
  double (*of)(double, double);
};

// A symbol must precede its prefixes.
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

// Recursive-descent parser that compiles a formula to closures.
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
    fail("syntax error in '{}'{}; write a formula like loss[PGA] / loss[gossip] - 1", text_,
         rest_.empty() ? " at the end" : fmt::format(" at '{}'", rest_));
  }

  // Consumes the symbol and the following whitespace if the input starts with it.
  bool takes(std::string_view symbol) {
    if (!rest_.starts_with(symbol)) return false;
    rest_.remove_prefix(symbol.size());
    rest_.remove_prefix(std::min(rest_.find_first_not_of(" \n"), rest_.size()));
    return true;
  }
  void expect(std::string_view symbol) {
    if (!takes(symbol)) refuse();
  }

  // Parses operands joined by operators of at least the given precedence.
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

  // Parses a built-in, a metric, or a dotted key of the experiment file.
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
    fail("unknown variable '{}'{}", name, suggestion(name, known));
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
