// The `codecs` benchmark: encoding, error feedback and decoding on one core.
#include <fmt/format.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <cstdint>
#include <optional>

#include "algorithms/compression/codec.h"
#include "bench/benchmark.h"
#include "bench/net/job.h"
#include "bench/traffic.h"
#include "kernels/normals.h"
#include "kernels/ops.h"
#include "runner/write_file.h"

namespace tacit::bench {
namespace {

// The minimum memory traffic of a codec, in one or two passes, and the target fraction of that speed.
struct Limit {
  Pass first, second;
  double target;

  [[nodiscard]] int bytes() const { return bytes_per_element(first) + bytes_per_element(second); }
};

enum class CodecOperation : unsigned char {
  encode,
  residual,  // also decodes the message into the vector
  norm,      // only computes the L2 norm
};

// Targets are speedups over the tuned and the library baselines; 0 means no target.
struct CodecCase {
  std::string_view name;  // prefix of the baselines' names
  const char* codec;
  Limit limit;
  double tuned_target = 0, library_target = 0;
  CodecOperation operation = CodecOperation::encode;
};

constexpr CodecCase codec_cases[] = {
    {"two_means", "two_means", {Pass::read, Pass::none, 0.85}, 8, 30},
    {"residual", "two_means", {Pass::read, Pass::update, 0.85}, 5, 25, CodecOperation::residual},
    {"sign", "sign", {Pass::read, Pass::none, 0.85}, 1.7, 0},
    {"bf16", "bf16", {Pass::halve, Pass::none, 0.85}, 1.5, 0},
    {"topk-1%", "topk(density=0.01)", {Pass::read, Pass::none, 0.35}, 2.5, 30},
    {"topk-0.1%", "topk(density=0.001)", {Pass::read, Pass::none, 0.75}, 3.5, 50},
    {"sparse-1%", "sparse(density=0.01)", {Pass::read, Pass::none, 0}},
    {"qsgd", "qsgd(bits=8)", {Pass::quarter, Pass::none, 0.5}, 4, 10},
    {"norm", "dense", {Pass::read, Pass::none, 0}, 0.97, 0, CodecOperation::norm},
};

// The sign codec needs the mean magnitude of the whole vector before it can update the residual, which takes
// a second pass.
constexpr CodecCase feedback_cases[] = {
    {"topk-1%", "topk(density=0.01)", {Pass::add, Pass::none, 0}},
    {"topk-0.1%", "topk(density=0.001)", {Pass::add, Pass::none, 0.85}},
    {"sparse-1%", "sparse(density=0.01)", {Pass::add, Pass::none, 0.33}},
    {"sign", "sign", {Pass::add, Pass::update, 0.85}},
    {"int8", "int8", {Pass::add_quarter, Pass::none, 0.85}},
};

// The same vector is encoded repeatedly, so the residual must decay to stay bounded.
constexpr float residual_decay = 0.5F;

// Reserves space for a message and requests huge pages before it is first written.
void reserve_huge_pages(Bytes& message, std::size_t bytes) {
  const auto page = static_cast<std::uintptr_t>(sysconf(_SC_PAGESIZE));
  message.reserve(bytes);
  const auto begin = reinterpret_cast<std::uintptr_t>(message.data());
  const std::uintptr_t first = (begin + page - 1) / page * page;
  const std::uintptr_t last = (begin + bytes) / page * page;
  if (first < last) madvise(reinterpret_cast<void*>(first), last - first, MADV_HUGEPAGE);
}

void write_bytes(const std::string& path, ByteView bytes) {
  write_file(path, {reinterpret_cast<const char*>(bytes.data()), bytes.size()});
}

// Applies a codec to one vector as a node would.
class CodecRunner {
 public:
  CodecRunner(const std::string& spec, ConstVec x, bool error_feedback = false) : x_(x) {
    Layout layout;
    layout.add("x", 1, x.size());
    const auto codec = codecs().make(spec);
    compressor_ = codec->make_compressor(layout);
    reserve_huge_pages(message_, codec->message_bytes(layout));
    if (error_feedback) residual_ = residual_pages_.emplace(x.size_bytes()).floats();
  }

  void encode() {
    const StepKeys keys{step_, Key(1).at(static_cast<std::uint64_t>(step_)), Key(2)};
    ++step_;
    compressor_->encode(0, keys, {x_, residual_, residual_decay}, message_);
  }
  void decode(ByteView message, Vec sum) const { compressor_->decode(message, 1, sum); }
  [[nodiscard]] const Bytes& message() const { return message_; }

  // Checks that the next message plus the residual equals the input. Returns the mismatch or an empty string.
  [[nodiscard]] std::string check_residual() {
    std::vector<float> before(residual_.begin(), residual_.end()), decoded(x_.size());
    encode();
    decode(message_, decoded);
    for (std::size_t i = 0; i < x_.size(); ++i) {
      const float expected = x_[i] + residual_decay * before[i];
      if (std::abs(decoded[i] + residual_[i] - expected) <= 1e-5F * std::max(1.0F, std::abs(expected)))
        continue;
      return fmt::format("element {} is {:.7g}, but the message has {:.7g} and the residual {:.7g}", i,
                         expected, decoded[i], residual_[i]);
    }
    return "";
  }

 private:
  ConstVec x_;
  std::unique_ptr<Compressor> compressor_;
  Bytes message_;
  std::optional<HugePages> residual_pages_;
  Vec residual_;
  long step_ = 0;
};

// tacit's implementation of one of `codec_cases`.
class TacitCodec {
 public:
  TacitCodec(const CodecCase& test_case, ConstVec input)
      : operation_(test_case.operation),
        input_(input),
        pages_(input.size_bytes()),
        runner_(test_case.codec, x_) {
    std::ranges::copy(input_, x_.begin());
  }

  void run() {
    if (operation_ == CodecOperation::norm) {
      const Buffer buffer{x_.data(), x_.size()};
      norm_ = static_cast<float>(std::sqrt(ops::dot(buffer, buffer)));
      return;
    }
    runner_.encode();
    if (operation_ == CodecOperation::residual) runner_.decode(runner_.message(), x_);
  }

  // Writes the result of one run for bench/baselines/codec_check.py.
  void save_result(const std::string& path) {
    run();
    if (operation_ == CodecOperation::norm) return write_bytes(path, std::as_bytes(std::span(&norm_, 1)));
    if (operation_ == CodecOperation::encode) return write_bytes(path, runner_.message());
    constexpr std::array received_means = {0.5F, -0.25F};  // must match codec_check.py
    runner_.decode(std::as_bytes(std::span(received_means)), x_);
    write_bytes(path, std::as_bytes(x_));
    std::ranges::copy(input_, x_.begin());
  }

 private:
  CodecOperation operation_;
  ConstVec input_;
  HugePages pages_;
  Vec x_ = pages_.floats();  // a copy of the input, which `residual` modifies
  CodecRunner runner_;
  float norm_ = 0;
};

// Measures the time of the minimum memory traffic divided by tacit's time.
Row bandwidth_row(std::string_view name, const Limit& limit, const Side& tacit_side, Traffic& traffic,
                  const MeasureOptions& options) {
  const auto move_bytes = [&] {
    traffic.move(limit.first);
    traffic.move(limit.second);
  };
  Row row{fmt::format("{}/bandwidth", name), {.at_least = limit.target}};
  row.stats = measure_pairs(repeated(move_bytes, options), tacit_side, options);
  const double limit_s = row.stats.first_s, tacit_s = row.stats.second_s,
               size = static_cast<double>(traffic.count());
  row.note =
      fmt::format("{:.2f} ms, {:.1f} GB/s of input; moving {} bytes per element takes {:.2f} ms, {:.1f} GB/s",
                  1e3 * tacit_s, 4e-9 * size / tacit_s, limit.bytes(), 1e3 * limit_s,
                  1e-9 * limit.bytes() * size / limit_s);
  return row;
}

// Compares tacit with a baseline of codec_server.py. `limit_s` is the time of the minimum memory traffic.
Row baseline_row(const std::string& name, const CodecCase& test_case, TacitCodec& codec, Job& server,
                 double limit_s, const MeasureOptions& options) {
  const bool is_tuned = name.find("/tuned") != std::string::npos;
  Row row{name, {.at_least = is_tuned ? test_case.tuned_target : test_case.library_target}};
  std::string tuning;
  if (is_tuned && !options.quick) tuning = server.request("tune " + name).front()["summary"];
  const std::string path = server.directory() + "/data";
  codec.save_result(path);
  row.error = server.request(fmt::format("check {} {}", name, path)).front()["mismatch"];
  if (!row.error.empty()) return row;

  const auto baseline_seconds = [&](int count) -> double {
    return server.request(fmt::format("run {} {}", name, count)).front()["seconds"];
  };
  const int count = repeats(baseline_seconds(1), options);
  row.stats = measure_pairs([&] { return baseline_seconds(count); }, repeated([&] { codec.run(); }, options),
                            options);
  row.note = fmt::format("{:.2f} ms, baseline {:.2f}", 1e3 * row.stats.second_s, 1e3 * row.stats.first_s);
  if (!tuning.empty()) row.note += " " + tuning;
  const double max_speedup = row.stats.first_s / limit_s;
  row.limit_fraction = limit_s / row.stats.second_s;
  row.limit = fmt::format("of memory bandwidth, which allows a speedup of {:.2f}", max_speedup);
  if (max_speedup < row.target.at_least) row.limit += ": the target is unreachable";
  return row;
}

std::vector<Row> encode_rows(ConstVec x, Traffic& traffic, const MeasureOptions& options) {
  Job server = start_baseline("codec_server.py");
  const nlohmann::json available = server.request("list").front();
  write_bytes(server.directory() + "/data", std::as_bytes(x));
  server.request("load " + server.directory() + "/data");
  std::vector<Row> rows;
  for (const CodecCase& test_case : codec_cases) {
    TacitCodec codec(test_case, x);
    const Side side = repeated([&] { codec.run(); }, options);
    rows.push_back(bandwidth_row(test_case.name, test_case.limit, side, traffic, options));
    const double limit_s = rows.back().stats.first_s;
    for (const std::string& name : available["baselines"].get<std::vector<std::string>>()) {
      if (!name.starts_with(fmt::format("{}/", test_case.name))) continue;
      rows.push_back(baseline_row(name, test_case, codec, server, limit_s, options));
    }
  }
  if (const std::string missing = available["missing"]; !missing.empty()) {
    rows.front().note += "; PyTorch baselines skipped: " + missing;
  }
  return rows;
}

// Compares encoding with error feedback to the memory bandwidth, and to encoding without it.
std::array<Row, 2> feedback_rows(const CodecCase& test_case, ConstVec x, Traffic& traffic,
                                 const MeasureOptions& options) {
  const std::string name = fmt::format("{}+feedback", test_case.name);
  CodecRunner with_feedback(test_case.codec, x, true);
  const Side side = repeated([&] { with_feedback.encode(); }, options);
  const Row bandwidth = bandwidth_row(name, test_case.limit, side, traffic, options);

  Row row{.name = name + "/without", .target = {.at_most = 2}, .error = with_feedback.check_residual()};
  if (!row.error.empty()) return {bandwidth, row};
  CodecRunner without_feedback(test_case.codec, x);
  row.stats = measure_pairs(side, repeated([&] { without_feedback.encode(); }, options), options);
  const double limit_s = bandwidth.stats.first_s, min_slowdown = limit_s / row.stats.second_s;
  row.limit_fraction = limit_s / row.stats.first_s;
  row.limit = fmt::format("of memory bandwidth, which allows {:.2f} at {} bytes per element", min_slowdown,
                          test_case.limit.bytes());
  if (min_slowdown > row.target.at_most) row.limit += ": the target is unreachable";
  row.note = fmt::format("{:.2f} ms with error feedback, {:.2f} without", 1e3 * row.stats.first_s,
                         1e3 * row.stats.second_s);
  return {bandwidth, row};
}

// Repeatedly decodes one top-k message into a vector.
class TopKDecoder {
 public:
  TopKDecoder(double density, ConstVec x)
      : runner_(fmt::format("topk(density={})", density), x), sum_(x.size_bytes()) {
    runner_.encode();
  }

  void run() { runner_.decode(runner_.message(), sum_.floats()); }
  [[nodiscard]] std::size_t entries() const { return runner_.message().size() / 8; }

 private:
  CodecRunner runner_;
  HugePages sum_;
};

Row decode_row(const std::string& name, Target target, TopKDecoder& first, TopKDecoder& second,
               const MeasureOptions& options) {
  Row row{name, target};
  row.stats = measure_pairs(repeated([&] { first.run(); }, options), repeated([&] { second.run(); }, options),
                            options);
  const auto ns = [](double seconds, const TopKDecoder& decoder) {
    return 1e9 * seconds / static_cast<double>(decoder.entries());
  };
  row.note = fmt::format("{:.3f} ms for {} entries, {:.3f} ms for {}; {:.1f} and {:.1f} ns per entry",
                         1e3 * row.stats.first_s, first.entries(), 1e3 * row.stats.second_s, second.entries(),
                         ns(row.stats.first_s, first), ns(row.stats.second_s, second));
  return row;
}

// Checks that decoding is O(k), not O(d). The two ratios would be 10 and 1 for O(k), and 1 and 4 for O(d).
// The targets are in between because nearby entries share pages and cache lines.
std::array<Row, 2> decode_rows(ConstVec x, const MeasureOptions& options) {
  TopKDecoder sparse(0.001, x), denser(0.01, x);
  const Row more_entries = decode_row("topk decode, 10 times k", {.at_least = 5}, denser, sparse, options);
  const HugePages longer_x(4 * x.size_bytes());
  kernels::normals(Key(2), 0, longer_x.floats());
  TopKDecoder longer(0.0025, longer_x.floats());
  return {more_entries, decode_row("topk decode, 4 times d", {.at_most = 2}, longer, denser, options)};
}

std::vector<Row> codec_speed(const MeasureOptions& options) {
  const ScopedAffinity pinned(1);
  const HugePages pages((options.quick ? 4 : 100) * mib);
  const Vec x = pages.floats();
  kernels::normals(Key(1), 0, x);
  Traffic traffic(x.size());
  std::vector<Row> rows = encode_rows(x, traffic, options);
  for (const CodecCase& test_case : feedback_cases) {
    for (const Row& row : feedback_rows(test_case, x, traffic, options)) rows.push_back(row);
  }
  for (const Row& row : decode_rows(x, options)) rows.push_back(row);
  return rows;
}

const Registration codecs_benchmark{
    {"codecs", "Codecs on 100 MiB vs. NumPy, PyTorch and memory bandwidth", codec_speed}};

}  // namespace
}  // namespace tacit::bench
