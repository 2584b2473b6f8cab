#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <bit>
#include <latch>
#include <thread>

#include "backends/tcp/sites.h"
#include "error_of.h"
#include "process.h"
#include "session/external_loop.h"
#include "site_storage.h"
#include "tcp_ranks.h"

namespace tacit::divergence_test {
namespace {

using testing::Each;
using testing::HasSubstr;

constexpr std::size_t model_size = 1003;
constexpr std::size_t bias_size = 3;
constexpr double step_s = 0.01;

class VectorStorage final : public ModelStorage {
 public:
  void fetch(TensorList tensors, std::size_t first, Buffer to) override {
    if (tensors.role == Role::gradient) return ops::fill(to, 1);
    std::copy_n(model.data() + first, to.size, to.data);
  }
  void put(TensorList tensors, std::size_t first, Buffer from) override {
    if (tensors.role == Role::gradient) return;
    std::copy_n(from.data, from.size, model.data() + first);
  }

  std::vector<float> model = std::vector<float>(model_size, 1);
};

LoopSettings settings_of(const std::string& method) {
  LoopSettings settings{method, load_recipe(method), "tcp", {.steps = 0}, {}, {}};
  set(settings.recipe, "schedule", "every(1)");
  if (settings.recipe.fragments > 1) {
    set(settings.recipe, "fragments", "2");
    set(settings.recipe, "schedule", "every(2)");
    set(settings.recipe, "delay", "0");
  }
  settings.layout.add("weight", 1, model_size - bias_size);
  settings.layout.add("bias", 1, bias_size);
  return settings;
}

void flip_bit(float& value) {
  value = std::bit_cast<float>(std::bit_cast<std::uint32_t>(value) ^ (1U << 20));
}

// Takes steps that have one round each.
void train(ExternalLoop& loop, VectorStorage& storage, int steps) {
  for (int step = 0; step < steps; ++step) {
    loop.set_step_time(step_s);
    if (!loop.begin_step({.lr = 1.0 / (step + 10)})) continue;
    for (float& value : storage.model) value += 1e-4F * static_cast<float>(loop.rank() + 1);
    loop.end_step();
  }
}

// Flips a bit on rank 1 of 3, and returns the errors of the next rounds and, optionally, of end().
std::vector<std::string> errors_after_flip(const std::string& method, std::size_t element, int rounds,
                                           bool ends) {
  return tcp::test::Ranks(3).run([&](Backend& backend) {
    VectorStorage storage;
    ExternalLoop loop(settings_of(method), backend, storage);
    train(loop, storage, 17);  // the first slice has just been checked
    if (loop.rank() == 1) flip_bit(loop.run().node()->identical_anchor().data[element]);
    train(loop, storage, rounds);
    if (ends) loop.end();
  });
}

TEST(Divergence, IsReportedWithin200RoundsInEveryPartOfTheModel) {
  for (std::size_t element = 0; element < model_size - bias_size; element += 99) {
    EXPECT_THAT(errors_after_flip("auto", element, 200, false),
                Each(HasSubstr("differ in tensor weight: rank 0, rank 2 versus rank 1")))
        << element;
  }
  for (const char* method : {"auto", "sparseloco", "local-int8"}) {
    EXPECT_THAT(errors_after_flip(method, model_size - 1, 200, false), Each(HasSubstr("in tensor bias:")))
        << method;
  }
}

TEST(Divergence, IsReportedAtTheEnd) {
  for (const char* method : {"auto", "diloco", "sparseloco"})
    EXPECT_THAT(errors_after_flip(method, model_size - 1, 1, true), Each(HasSubstr("in tensor bias:")))
        << method;
}

TEST(Divergence, IsNotReportedIfRanksEndAtDifferentSteps) {
  for (const char* method : {"auto", "diloco", "slowmo", "noloco"}) {
    const auto errors = tcp::test::Ranks(2).run([&](Backend& backend) {
      VectorStorage storage;
      LoopSettings settings = settings_of(method);
      if (settings.method == "noloco") settings.recipe = load_recipe(method);
      ExternalLoop loop(settings, backend, storage);
      train(loop, storage, 100 * (loop.rank() + 1));
      loop.end();
    });
    EXPECT_THAT(errors, Each("")) << method;
  }
}

TEST(Divergence, OfReplicasThatAverageGradientsIsAWarning) {
  for (const bool flips : {false, true}) {
    const auto errors = tcp::test::Ranks(2).run([&](Backend& backend) {
      VectorStorage storage;
      LoopSettings settings = settings_of("parallel");
      settings.recipe = load_recipe("parallel");
      ExternalLoop loop(settings, backend, storage);
      if (loop.begin_step({.lr = 0.1})) loop.end_step();
      if (flips && loop.rank() == 1) flip_bit(storage.model[0]);
      EXPECT_THAT(loop.end().info.warnings,
                  testing::Contains(HasSubstr("differed at the end")).Times(flips ? 1 : 0));
    });
    EXPECT_THAT(errors, Each(""));
  }
}

struct Site {
  [[nodiscard]] float& shared_bias() const {
    return passes != nullptr ? passes->shared.back() : loop.run().node()->identical_anchor().span().back();
  }
  void corrupt() const { flip_bit(shared_bias()); }
  void expect_repair(const std::string& groups, char source) const {
    const std::vector<std::string>& warnings = loop.summary().info.warnings;
    EXPECT_THAT(warnings, testing::Contains(HasSubstr("models differ")).Times(1));
    EXPECT_THAT(warnings, testing::Contains(testing::ContainsRegex(
                              fmt::format("in tensor bias: {}.*model of site {}", groups, source))));
  }

  char name;
  ExternalLoop& loop;
  VectorStorage& storage;
  test::SiteStorage* passes;  // with `auto`
};

// The sites a, b and c of one job, whose coordinator is a.
class DivergedSites : public testing::TestWithParam<std::string> {
 protected:
  using Continuation = std::function<void(Site&)>;

  // Returns each site's error.
  std::vector<std::string> run(const Continuation& continuation) {
    std::vector<std::string> errors(3);
    std::vector<std::jthread> threads;
    for (std::size_t site = 0; site < errors.size(); ++site) {
      threads.emplace_back(
          [&, site] { errors[site] = test::error_of([&] { run_site("abc"[site], continuation); }); });
      has_started_.wait();
    }
    threads.clear();
    return errors;
  }

 private:
  [[nodiscard]] std::unique_ptr<Backend> connect(char name) const {
    const std::string address = name == 'a'
                                    ? fmt::format("port={}", port_)
                                    : fmt::format("port={}, join=\"127.0.0.1:{}\"", free_port(), port_);
    const Spec spec = parse_spec(fmt::format("site(name=\"{}\", interface=\"lo\", {})", name, address));
    Args args(spec);
    return tcp::make_backend(tcp::parse_site_settings(args));
  }

  void run_site(char name, const Continuation& continuation) {
    const bool runs_passes = GetParam() == "auto";
    VectorStorage vector;
    test::SiteStorage passes(vector.model, Key(static_cast<std::uint64_t>(name)));
    const auto backend = connect(name);
    ExternalLoop loop(settings_of(GetParam()), *backend,
                      runs_passes ? static_cast<ModelStorage&>(passes) : vector);
    if (name == 'a') has_started_.count_down();
    while (loop.size() < 3) {
      if (loop.wait(0.005)) loop.poll();
    }
    train(loop, vector, 3);
    Site site{name, loop, vector, runs_passes ? &passes : nullptr};
    continuation(site);
  }

  const int port_ = free_port();
  std::latch has_started_{1};
};

TEST_P(DivergedSites, AreRepairedFromTheMajorityDuringTraining) {
  const auto errors = run([](Site& site) {
    if (site.name == 'a') site.corrupt();
    train(site.loop, site.storage, 200);
    site.expect_repair("site a versus site b, site c", 'b');
    site.loop.end();
    site.expect_repair("site a versus site b, site c", 'b');
  });
  EXPECT_THAT(errors, Each("no error"));
}

TEST_P(DivergedSites, AreRepairedAtTheEnd) {
  const auto errors = run([](Site& site) {
    if (site.name == 'b') site.corrupt();
    site.loop.end();
    site.expect_repair("site a, site c versus site b", 'a');
  });
  EXPECT_THAT(errors, Each("no error"));
}

TEST_P(DivergedSites, AreRepairedFromTheCoordinatorWhenADepartureLeavesATie) {
  std::latch are_idle(3);
  const auto errors = run([&](Site& site) {
    const float intact = site.shared_bias();
    if (site.name == 'b') site.corrupt();
    are_idle.arrive_and_wait();
    if (site.name == 'c') return;
    while (site.loop.size() == 3) {
      if (site.loop.wait(1)) site.loop.poll();
    }
    EXPECT_EQ(site.shared_bias(), intact);
    site.loop.end();
    site.expect_repair("site a versus site b", 'a');
  });
  EXPECT_THAT(errors, Each("no error"));
}

TEST_P(DivergedSites, AllFailIfARepairedSiteDivergesAgain) {
  const auto errors = run([](Site& site) {
    for (int fault = 0; fault < 2; ++fault) {
      if (site.name == 'b') site.corrupt();
      train(site.loop, site.storage, 200);
    }
  });
  EXPECT_THAT(errors, Each(HasSubstr("differ again in tensor bias: site a, site c versus site b")));
}

INSTANTIATE_TEST_SUITE_P(Methods, DivergedSites, testing::Values("auto", "sparseloco", "streaming-diloco"));

}  // namespace
}  // namespace tacit::divergence_test
