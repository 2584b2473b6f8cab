// The variables and functions of formulas, and their parser.
#include <algorithm>
#include <charconv>
#include <cmath>

#include "base/system.h"
#include "experiments/experiment.h"
#include "files/log_record.h"
#include "optimizers/optimizers.h"
#include "runner/table.h"
#include "simulator/communication_plan.h"

namespace tacit::experiments {
namespace {

using Formulas = std::vector<Formula>;
constexpr double infinity = std::numeric_limits<double>::infinity();

template <auto member>
double of_row(FormulaContext context) {
  return context.current_row() == nullptr ? unknown : static_cast<double>(context.current_row()->*member);
}
template <auto member>
double of_panel(FormulaContext context) {
  return static_cast<double>(context.panel->*member);
}
template <double (*function)(double)>
double apply_function(const Formulas& arguments, FormulaContext context) {
  return function(arguments[0](context));
}

double steps(FormulaContext context) {
  return static_cast<double>(context.current_row() == nullptr ? context.panel->steps
                                                              : context.current_row()->steps);
}

// Returns the fraction of steps that end in a global average. Before the run it is predicted from the
// schedule, or taken from the paper if the schedule is adaptive.
double averaged(FormulaContext context) {
  const Row* const row = context.current_row();
  if (row == nullptr || !row->runs.empty()) return context.mean_of_field(averaged_fraction);
  const MethodConfig method = make_method(row->recipe);
  if (method.schedule->is_adaptive) return context.number("paper.averaged");
  Layout layout;
  layout.add("model", 1, 1000);
  return footprint(method, layout, {960, 0, context.panel->nodes}).averaged_fraction;
}

// Returns the number of all-reduce rounds, of gradients or of models.
double rounds(FormulaContext context) {
  const bool gradients =
      context.current_row() != nullptr && context.current_row()->recipe.gradients.name != "none";
  const auto averages = [](const LogRecord& record) { return static_cast<double>(record.averages); };
  const auto step = [](const LogRecord& record) { return static_cast<double>(record.step); };
  return context.mean_of_field(averages) + (gradients ? context.mean_of_field(step) : 0);
}

// at(STEP, X) evaluates X at the last log record up to STEP. It is NaN after the end of the run.
double at(const Formulas& arguments, FormulaContext context) {
  const double step = arguments[0](context);
  const auto records = context.records();
  const auto after = std::partition_point(records.begin(), records.end(), [&](const LogRecord& record) {
    return static_cast<double>(record.step) <= step;
  });
  if (after == records.begin() || static_cast<double>(records.back().step) < step) return unknown;
  context.record_index = static_cast<std::size_t>(after - records.begin()) - 1;
  return arguments[1](context);
}

// moving_average(COUNT, X) averages X over a centered window of log records.
double moving_average(const Formulas& arguments, FormulaContext context) {
  const auto window = static_cast<std::size_t>(arguments[0](context));
  const std::size_t size = context.records().size(), now = std::min(context.record_index, size - 1);
  const std::size_t first = now - std::min(now, window / 2), end = std::min(size, first + window);
  double sum = 0;
  for (context.record_index = first; context.record_index < end; ++context.record_index)
    sum += arguments[1](context);
  return sum / static_cast<double>(end - first);
}

double previous(const Formulas& arguments, FormulaContext context) {
  context.record_index =
      std::max<std::size_t>(1, std::min(context.record_index, context.records().size() - 1)) - 1;
  return arguments[0](context);
}

// Evaluates the argument for each seed.
MeanStd over_seeds(const Formulas& arguments, FormulaContext context) {
  std::vector<double> values;
  for (context.run = 0; context.run < context.runs().size(); ++context.run)
    values.push_back(arguments[0](context));
  return {mean_std(values).mean, values.size() > 1 ? mean_std(values).stddev : unknown};
}

// Returns the maximum over all log records of all seeds.
double peak(const Formulas& arguments, FormulaContext context) {
  double found = -infinity;
  for (context.run = 0; context.run < context.runs().size(); ++context.run) {
    const std::size_t count = context.records().size();
    for (context.record_index = 0; context.record_index < count; ++context.record_index) {
      found = std::max(found, arguments[0](context));
    }
  }
  return found == -infinity ? unknown : found;
}

// Returns the accuracy in percent, or the loss for tasks that are not ranked by accuracy.
double score(FormulaContext context) {
  if (!context.panel->by_accuracy)
    return context.mean_of_field([](const LogRecord& record) { return record.loss; });
  return 100 * context.mean_of_field([](const LogRecord& record) { return record.accuracy; });
}

// Returns the improvement of the score over the first row.
double improvement(FormulaContext context) {
  const double difference = score(context) - score(context.select_row("first"));
  return context.panel->by_accuracy ? difference : -difference;
}

// Returns one point of accuracy, or 1 % of the first row's loss.
double tolerance(FormulaContext context) {
  return context.panel->by_accuracy ? 1 : 0.01 * score(context.select_row("first"));
}

// Returns the step from which the error stays within a fraction of the first row's, or infinity.
double transient(const Formulas& arguments, FormulaContext context) {
  const auto records = context.records(), reference = context.select_row("first").records();
  if (records.empty() || records.size() != reference.size()) return unknown;
  const double limit = 1 + arguments[0](context);
  std::size_t settled = records.size();
  while (settled > 0 && records[settled - 1].error <= limit * reference[settled - 1].error) --settled;
  return settled == records.size() ? infinity : static_cast<double>(records[settled].step);
}

// Sums learning rate times consensus distance over a run, which bounds its error. A step that ends in an
// average contributes the distance either before or after that average.
template <bool before_average>
double distance_sum(FormulaContext context) {
  return context.mean([](const RunResult& run) {
    double sum = 0;
    auto average = run.consensus.begin();
    for (std::size_t k = 0; k + 1 < run.records.size(); ++k) {
      const bool averaged = average != run.consensus.end() && average->step == run.records[k].step;
      const double before = averaged ? average->consensus_distance : run.records[k + 1].consensus;
      sum += run.records[k].lr * (before_average ? before : run.records[k].consensus);
      if (averaged) ++average;
    }
    return sum;
  });
}

// Predicts the training time on the paper's hardware. Only delayed gossip overlaps with computation.
double hours(FormulaContext context) {
  if (context.current_row() == nullptr) return unknown;
  const MethodConfig method = make_method(context.current_row()->recipe);
  const double fraction = averaged(context);
  const double compute_s = context.number("machine.compute_s");
  const double gossip_s = method.gossips() ? (1 - fraction) * context.number("machine.gossip_s") : 0;
  const double average_s =
      (method.all_reduces_gradients() ? 1 : fraction) * context.number("machine.average_s");
  const double step_s =
      average_s + (method.recipe.delay > 0 ? std::max(compute_s, gossip_s) : compute_s + gossip_s);
  return context.current_row()->length * context.number("machine.steps") * step_s / 3600;
}

// Returns the fraction of steps that ended in a global average, excluding the first epoch, which is
// negligible in the papers' long runs.
double averaged_after_first_epoch(const FormulaContext& context) {
  const auto records = context.records();
  for (const LogRecord& record : records) {
    if (!(record.epoch >= 1) || record.step >= records.back().step) continue;
    return static_cast<double>(records.back().averages - record.averages) /
           static_cast<double>(records.back().step - record.step);
  }
  return averaged(context);
}

// comm_cost(NODES, COST_PER_MESSAGE, COST_PER_BYTE) is the cost of one node's traffic per step with the
// paper's model.
double comm_cost(const Formulas& arguments, FormulaContext context) {
  const Layout& layout = context.panel->paper_layout;
  if (context.current_row() == nullptr || layout.tensors.empty()) return unknown;
  constexpr long steps = 960;  // a multiple of all constant periods
  const MethodConfig method = make_method(context.current_row()->recipe);
  const int nodes = static_cast<int>(arguments[0](context));
  const Footprint sent = footprint(method, layout, {steps, 0, nodes});
  const bool adapts = method.schedule->is_adaptive && !method.gossips() && sent.period > 0;
  const double factor = adapts ? averaged_after_first_epoch(context) * static_cast<double>(sent.period) : 1;
  return factor *
         (sent.messages_per_step * arguments[1](context) + sent.bytes_per_step * arguments[2](context));
}

// Measures the seconds needed to encode and decode one gradient of the paper's model; 0 if uncompressed.
double codec_s(FormulaContext context) {
  const Layout& layout = context.panel->paper_layout;
  if (context.current_row() == nullptr || layout.tensors.empty()) return unknown;
  const MethodConfig method = make_method(context.current_row()->recipe);
  const CodecConfig& codec = *method.gradients;
  if (!method.all_reduces_gradients() || codec.element_type) return 0;
  std::vector<float> gradient(layout.size()), residual(codec.needs_error_feedback ? layout.size() : 0),
      sum(layout.size());
  const Key key(1);
  for (std::size_t i = 0; i < gradient.size(); ++i) gradient[i] = static_cast<float>(key.uniform(i) - 0.5);
  const auto compressor = codec.make_compressor(layout);
  Bytes message;
  double elapsed_s = 0;
  for (int pass = 0; pass < 2; ++pass) {  // the first pass warms up the memory
    const double start_s = monotonic_seconds();
    compressor->encode(0, {pass, key, key}, {gradient, residual}, message);
    compressor->decode(message, 1, codec.decodes_correction ? Vec(gradient) : Vec(sum));
    elapsed_s = monotonic_seconds() - start_s;
  }
  return elapsed_s;
}

struct Variable {
  std::string_view name;
  double (*value)(FormulaContext context);
};

constexpr Variable variables[] = {
    {"steps", steps},
    {"length", of_row<&Row::length>},
    {"tuned_lr", of_row<&Row::tuned_value>},
    {"parameters", of_row<&Row::parameters>},
    {"message_bytes", of_row<&Row::message_bytes>},
    {"codec_s", codec_s},
    {"nodes", of_panel<&ResultPanel::nodes>},
    {"trials", of_panel<&ResultPanel::trials>},
    {"resized", of_panel<&ResultPanel::resized>},
    {"latency_us", [](FormulaContext context) { return context.panel->options.latency_us; }},
    {"gbit_per_s", [](FormulaContext context) { return context.panel->options.gbit_per_s; }},
    {"reached_s",
     [](FormulaContext context) { return context.mean([](const RunResult& run) { return run.reached_s; }); }},
    {"averaged", averaged},
    {"rounds", rounds},
    {"score", score},
    {"improvement", improvement},
    {"tolerance", tolerance},
    {"hours", hours},
    {"distance_before", distance_sum<true>},
    {"distance_after", distance_sum<false>},
};

struct Function {
  std::string_view name;
  std::size_t num_arguments;
  double (*value)(const Formulas& arguments, FormulaContext context);
};

constexpr Function functions[] = {
    {"transient", 1, transient},
    {"comm_cost", 3, comm_cost},
    {"abs", 1, apply_function<std::abs>},
    {"ceil", 1, apply_function<std::ceil>},
    {"floor", 1, apply_function<std::floor>},
    {"round", 1, apply_function<std::round>},
    {"sqrt", 1, apply_function<std::sqrt>},
    {"max", 2,
     [](const Formulas& args, FormulaContext context) {
       return std::max(args[0](context), args[1](context));
     }},
    {"mean", 1, [](const Formulas& args, FormulaContext context) { return over_seeds(args, context).mean; }},
    {"stddev", 1,
     [](const Formulas& args, FormulaContext context) { return over_seeds(args, context).stddev; }},
    {"peak", 1, peak},
    {"at", 2, at},
    {"moving_average", 2, moving_average},
    {"previous", 1, previous},
};

struct Operator {
  std::string_view symbol;
  int precedence;  // higher binds tighter
  double (*apply)(double, double);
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
class FormulaParser {
 public:
  explicit FormulaParser(std::string_view text) : text_(text), rest_(text) { consume(""); }

  Formula parse() {
    Formula formula = expression(1);
    if (!rest_.empty()) syntax_error();
    return formula;
  }

 private:
  [[noreturn]] void syntax_error() const {
    fail("syntax error in '{}'{}; write a formula like loss[PGA] / loss[gossip] - 1", text_,
         rest_.empty() ? " at the end" : fmt::format(" at '{}'", rest_));
  }

  // Consumes the symbol and the following whitespace if the input starts with it.
  bool consume(std::string_view symbol) {
    if (!rest_.starts_with(symbol)) return false;
    rest_.remove_prefix(symbol.size());
    rest_.remove_prefix(std::min(rest_.find_first_not_of(" \n"), rest_.size()));
    return true;
  }
  void expect(std::string_view symbol) {
    if (!consume(symbol)) syntax_error();
  }

  // Parses operands joined by operators of at least the given precedence.
  Formula expression(int min_precedence) {
    Formula left = operand();
    while (true) {
      const auto* const found =
          std::find_if(std::begin(operators), std::end(operators), [&](const Operator& candidate) {
            return candidate.precedence >= min_precedence && consume(candidate.symbol);
          });
      if (found == std::end(operators)) return left;
      left = [left, right = expression(found->precedence + 1),
              op = found->apply](const FormulaContext& context) { return op(left(context), right(context)); };
    }
  }

  Formula operand() {
    if (consume("-")) return [inner = operand()](const FormulaContext& context) { return -inner(context); };
    Formula found;
    if (consume("(")) {
      found = expression(1);
      expect(")");
    } else {
      found = number();
    }
    while (consume("[")) {
      const std::string row(rest_.substr(0, rest_.find(']')));
      consume(row);
      expect("]");
      found = [inner = std::move(found), row](const FormulaContext& context) {
        return inner(context.select_row(row));
      };
    }
    return found;
  }

  Formula number() {
    double value = 0;
    const auto [end, error] = std::from_chars(rest_.data(), rest_.data() + rest_.size(), value);
    if (error != std::errc()) return identifier();
    consume(rest_.substr(0, static_cast<std::size_t>(end - rest_.data())));
    return [value](const FormulaContext& /*context*/) { return value; };
  }

  // Parses a built-in, a metric, or a dotted key of the experiment file.
  Formula identifier() {
    const std::string name(
        rest_.substr(0, rest_.find_first_not_of("abcdefghijklmnopqrstuvwxyz0123456789_.")));
    if (name.empty()) syntax_error();
    consume(name);
    if (name.find('.') != std::string::npos)
      return [name](const FormulaContext& context) { return context.number(name); };
    std::vector<std::string> known;
    for (const Variable& variable : variables) {
      if (variable.name == name) return variable.value;
      known.emplace_back(variable.name);
    }
    for (const Function& function : functions) {
      if (function.name == name) return call(function);
      known.emplace_back(function.name);
    }
    for (const MetricField& field : metric_fields()) {
      // val/loss is loss, and train/loss is train_loss.
      const std::string_view group = field.name.substr(0, field.name.find('/') + 1);
      const std::string short_name =
          (group == "train/" ? "train_" : "") + std::string(field.name.substr(group.size()));
      if (short_name == name)
        return [get = field.get](const FormulaContext& context) { return context.mean_of_field(get); };
      known.push_back(short_name);
    }
    fail("unknown variable '{}'{}", name, suggestion(name, known));
  }

  Formula call(const Function& function) {
    Formulas arguments;
    for (std::size_t k = 0; k < function.num_arguments; ++k) {
      expect(k == 0 ? "(" : ",");
      arguments.push_back(expression(1));
    }
    expect(")");
    return std::bind_front(function.value, arguments);
  }

  std::string_view text_, rest_;
};

}  // namespace

Formula parse_formula(std::string_view text) {
  return FormulaParser(text).parse();
}

}  // namespace tacit::experiments
