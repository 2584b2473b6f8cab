#include "session/model_transfer.h"

#include <gmock/gmock.h>

#include "base/key.h"
#include "error_of.h"
#include "optimizers/optimizers.h"

namespace tacit {
namespace {

class LoggedModel final : public ModelStorage {
 public:
  static constexpr std::size_t size = 100'003, bytes = size * sizeof(float);

  static std::vector<float> random_values(std::uint64_t seed) {
    std::vector<float> values(size);
    for (std::size_t i = 0; i < size; ++i) values[i] = static_cast<float>(Key(seed).uniform(i) - 0.5);
    return values;
  }

  LoggedModel(std::vector<float> initial, long long samples)
      : values(std::move(initial)), state(*this, size, samples) {}

  void fetch(TensorList /*tensors*/, std::size_t first, Buffer to) override {
    std::copy_n(&values[first], to.size, to.data);
    fetched += to.size;
  }
  void put(TensorList /*tensors*/, std::size_t first, Buffer from) override {
    std::copy_n(from.data, from.size, &values[first]);
  }
  std::optional<Checksums> shared_checksums(Chunk range, std::size_t chunk_size) override {
    if (!computes_checksums) return std::nullopt;
    Checksums sums;
    const std::size_t end = range.offset + range.size;
    for (std::size_t first = range.offset; first < end; first += chunk_size)
      sums.push_back(model_checksum(first, {&values[first], std::min(chunk_size, end - first)}));
    return sums;
  }
  void run_pass(tacit_pass& pass) override {
    for (const auto& term : std::span(pass.mean, pass.mean_count))
      kernels::add_blocks(term, 0, buffer_of(values));
    log.record(pass);
  }

  std::vector<float> values;
  LookaheadState state;
  RoundLog& log = state.log;
  std::size_t fetched = 0;  // elements
  bool computes_checksums = false;
};

// Two sites run one round per second, and a third joins over a link that carries the model in 20 s.
class ModelTransfer : public testing::Test {
 protected:
  struct Link {
    std::deque<Bytes> up, down;
    double credit = 0;  // in bytes
    bool is_open = true;
  };

  class End final : public PeerConnection {
   public:
    End(ModelTransfer& job, bool is_source) : job_(job), link_(job.link), is_source_(is_source) {}
    ~End() override { link_->is_open = false; }

    void send(Bytes message) override {
      if (!is_source_) job_.uploaded += static_cast<double>(message.size());
      (is_source_ ? link_->down : link_->up).push_back(std::move(message));
    }
    std::optional<Bytes> receive(double timeout_s) override {
      auto& queue = is_source_ ? link_->up : link_->down;
      const auto is_ready = [&] {
        return !queue.empty() && (is_source_ || link_->credit >= static_cast<double>(queue.front().size()));
      };
      for (const double until_s = job_.now() + timeout_s; !is_ready() && job_.now() < until_s;) job_.tick();
      if (!is_ready()) return std::nullopt;
      Bytes message = std::move(queue.front());
      queue.pop_front();
      if (is_source_) return message;
      link_->credit -= static_cast<double>(message.size());
      job_.downloaded += static_cast<double>(message.size());
      job_.on_delivery(message);
      return message;
    }
    bool is_open() const override { return link_->is_open; }

   private:
    ModelTransfer& job_;
    const std::shared_ptr<Link> link_;
    const bool is_source_;
  };

  ModelTransfer() { sites[1].log.adopt(sites[0].log.version()); }

  [[nodiscard]] double now() const { return 0.1 * ticks; }

  // The mean has two slices. Returns its bytes.
  double run_round() {
    std::vector<float> update = LoggedModel::random_values(100 + ++rounds);
    std::array<Bytes, 2> bytes;
    LoggedRound round{{0, 8 * static_cast<long long>(rounds)}, {}};
    for (const Chunk range : {Chunk{0, 40'001}, Chunk{40'001, LoggedModel::size - 40'001}}) {
      Bytes& out = bytes[round.terms.size()] = Bytes(codec::sparse::message_bytes({16, 1}, range.size));
      const codec::sparse::MessageWriter message({16, 1}, range, out);
      message.encode(range.offset, range.of(buffer_of(update)));
      round.terms.push_back(message.term(0.3F));
    }
    tacit_pass pass = round.pass();
    for (LoggedModel& site : std::span(sites).first(reached_sites)) site.run_pass(pass);
    return static_cast<double>(bytes[0].size() + bytes[1].size());
  }

  void tick() {
    if (++ticks % 10 == 0 && trains) run_round();
    link->credit = link->down.empty() ? 0 : link->credit + 0.1 * bytes_per_s;
    if (upload && !upload->advance()) upload.reset();
  }

  void join(LoggedModel& model, std::uint64_t settings_hash = 0) {
    join(
        model.state, [this] { return &sites[source].state; }, settings_hash);
  }

  void join(SharedState& state, const std::function<SharedState*()>& find_source,
            std::uint64_t settings_hash = 0) {
    ModelDownload download({&state, settings_hash, [this] { return now(); }});
    const auto connect = [&] {
      link = std::make_shared<Link>();
      upload.emplace(TransferSite{find_source(), 0, [this] { return now(); }},
                     std::make_unique<End>(*this, true));
      return std::make_unique<End>(*this, false);
    };
    download.run(connect, [](const auto&) {});
  }

  void expect_caught_up(LoggedModel& model) {
    const auto missed = sites[source].log.since(model.log.version().id);
    ASSERT_TRUE(missed);
    EXPECT_LE(missed->size(), 1U);
    for (const RoundLog::Entry& entry : *missed) {
      ByteView bytes = *entry.bytes;
      model.state.replay(bytes, {});
    }
    EXPECT_TRUE(model.values == sites[source].values);
    EXPECT_EQ(model.log.version().id, sites[source].log.version().id);
  }

  static bool is_chunk(const Bytes& message) { return message.size() == 16 + 4096; }

  std::array<LoggedModel, 2> sites{{{LoggedModel::random_values(0), 0}, {LoggedModel::random_values(0), 0}}};
  LoggedModel fresh{LoggedModel::random_values(1), 0};
  std::shared_ptr<Link> link;
  std::optional<ModelUpload> upload;
  std::function<void(Bytes&)> on_delivery = [](Bytes&) {};
  std::size_t source = 0, reached_sites = 2, rounds = 0;
  double bytes_per_s = LoggedModel::bytes / 20.0, uploaded = 0, downloaded = 0;
  int ticks = 0;
  bool trains = true;
};

TEST_F(ModelTransfer, CatchesUpWhileRoundsContinue) {
  const double round_bytes = run_round();
  std::copy(sites[0].values.end() - 2000, sites[0].values.end(), fresh.values.end() - 2000);  // as padding is
  join(fresh);
  expect_caught_up(fresh);
  EXPECT_GT(rounds, 20U);
  EXPECT_LT(downloaded, LoggedModel::bytes + 0.75 * static_cast<double>(rounds) * round_bytes);
  EXPECT_LT(uploaded, 0.01 * LoggedModel::bytes);
  EXPECT_NEAR(upload->bytes_per_s().value(), bytes_per_s / 4, bytes_per_s / 40);
}

TEST_F(ModelTransfer, KeepsItsChunksThroughARoundWithOuterMomentum) {
  const Method method = make_method(parse_recipe("schedule = 'every(100)'\nouter = 'nesterov'"));
  Layout layout;
  layout.add("x", 1, LoggedModel::size - 64);  // a 128th of the state is an odd number of elements
  AveragedState recorder(sites[1], method, layout, 0);
  AveragedState running(sites[0], method, layout, 0);
  AveragedState joining(fresh, method, layout, 0);
  const auto average = [&] {
    std::vector<float> mean = LoggedModel::random_values(100 + ++rounds);
    const std::uint64_t before = recorder.log.version().id;
    recorder.record({}, {mean.data(), layout.size()}, 1, static_cast<long long>(rounds));
    ByteView round = *recorder.log.since(before).value().front().bytes;
    running.replay(round, {});
  };
  trains = false;
  average();
  on_delivery = [&](const Bytes& /*message*/) {
    if (rounds == 1 && downloaded > 0.7 * LoggedModel::bytes) average();
  };
  join(joining, [&] { return &running; });
  EXPECT_EQ(rounds, 2U);
  EXPECT_TRUE(std::equal(fresh.values.data(), &fresh.values[layout.size()], sites[0].values.data()));
  EXPECT_LT(downloaded, 3.02 * LoggedModel::bytes) << "the anchor, the momentum and one mean";
}

TEST_F(ModelTransfer, ARecentCheckpointNeedsOnlyTheMissedRounds) {
  run_round();
  LoggedModel checkpoint(sites[0].values, sites[0].log.version().step);
  double missed_bytes = 0;
  for (int k = 0; k < 20; ++k) missed_bytes += run_round();
  trains = false;
  join(checkpoint);
  expect_caught_up(checkpoint);
  EXPECT_LT(downloaded, 1.05 * missed_bytes);
}

TEST_F(ModelTransfer, ReplacesACheckpointThatIsOlderThanTheLog) {
  run_round();
  LoggedModel checkpoint(sites[0].values, sites[0].log.version().step);
  for (double bytes = 0; bytes < 2 * LoggedModel::bytes;) bytes += run_round();
  join(checkpoint);
  expect_caught_up(checkpoint);
  EXPECT_LT(downloaded, 1.3 * LoggedModel::bytes);
}

TEST_F(ModelTransfer, SkipsABurstOfRoundsThatIsLargerThanTheModel) {
  on_delivery = [this](const Bytes& /*message*/) {
    while (downloaded > 0.1 * LoggedModel::bytes && rounds < 500) {
      run_round();
      ASSERT_TRUE(upload->advance());
    }
  };
  join(fresh);
  expect_caught_up(fresh);
  EXPECT_LT(downloaded, 1.6 * LoggedModel::bytes);
}

TEST_F(ModelTransfer, SkipsEqualChunks) {
  fresh.values = sites[0].values;
  fresh.values[50'000] += 1;
  join(fresh);
  expect_caught_up(fresh);
  EXPECT_LT(downloaded, 0.04 * LoggedModel::bytes);
}

TEST_F(ModelTransfer, ResumesFromASiteThatLacksTheFailedSourcesLastRound) {
  on_delivery = [this](const Bytes& message) {
    if (source == 1 || downloaded < 0.5 * LoggedModel::bytes) return;
    if (std::exchange(trains, false)) reached_sites = 1, run_round();
    if (!is_chunk(message) || downloaded < 0.75 * LoggedModel::bytes) return;
    upload.reset();
    source = 1;
  };
  join(fresh);
  EXPECT_EQ(source, 1U);
  expect_caught_up(fresh);
  EXPECT_LT(downloaded, 1.35 * LoggedModel::bytes);
}

TEST_F(ModelTransfer, ReadsTheSourcesModelOnlyToSendIt) {
  sites[source].computes_checksums = true;
  join(fresh);
  expect_caught_up(fresh);
  EXPECT_EQ(sites[source].fetched, LoggedModel::size);
}

TEST_F(ModelTransfer, RepeatsOnlyACorruptChunk) {
  int chunks = 0;
  on_delivery = [&](Bytes& message) {
    if (is_chunk(message) && ++chunks == 30) message[102] ^= std::byte{1};
  };
  join(fresh);
  expect_caught_up(fresh);
  EXPECT_EQ(chunks, LoggedModel::size / 1024 + 1);
}

TEST_F(ModelTransfer, NeverInstallsACorruptModel) {
  on_delivery = [](Bytes& message) {
    if (is_chunk(message)) message[102] ^= std::byte{1};
  };
  EXPECT_THAT(test::error_of([&] { join(fresh); }), testing::HasSubstr("corrupt"));
  EXPECT_TRUE(fresh.values == LoggedModel::random_values(1));
}

TEST_F(ModelTransfer, TellsASlowSiteWhichBandwidthSuffices) {
  bytes_per_s = run_round() / 4;
  const std::string error = test::error_of([&] { join(fresh); });
  ASSERT_THAT(error, testing::HasSubstr("needs about "));
  EXPECT_LT(now(), 150);
  EXPECT_FALSE(upload->bytes_per_s());
  bytes_per_s = 1e6 / 8 * std::stod(error.substr(error.find("about ") + 6));
  join(fresh);
  expect_caught_up(fresh);
}

TEST_F(ModelTransfer, GivesUpIfNothingArrives) {
  bytes_per_s = 0;
  trains = false;
  EXPECT_THAT(test::error_of([&] { join(fresh); }), testing::HasSubstr("no site of the job sends its model"));
}

TEST_F(ModelTransfer, KeepsAMoreAdvancedOrIncompatibleModel) {
  LoggedModel advanced(fresh.values, 1000);
  join(advanced);
  join(fresh, 1);
  EXPECT_TRUE(advanced.values == LoggedModel::random_values(1) && fresh.values == advanced.values);
}

TEST_F(ModelTransfer, RejectsMalformedRounds) {
  const std::uint64_t id = sites[0].log.version().id;
  run_round();
  const Bytes bytes = *sites[0].log.since(id).value().front().bytes;
  const auto parse = [](ByteView view, std::size_t elements) { return LoggedRound::parse(view, elements); };
  EXPECT_THROW(parse(bytes, LoggedModel::size - 1), Error);
  for (std::size_t size = 0; size < bytes.size(); size += 7)
    EXPECT_THROW(parse(std::span(bytes).first(size), LoggedModel::size), Error);
}

}  // namespace
}  // namespace tacit
