#include <clocale>
#include <cstdlib>
#include <fstream>

#include "helpers.h"

namespace public_test {
namespace {

using testing::Each;
using testing::HasSubstr;

TEST(PublicSession, ErrorsCarryTheirStatus) {
  tacit::Session session;
  try {
    session.end();
    ADD_FAILURE();
  } catch (const tacit::Error& error) {
    EXPECT_EQ(error.status(), TACIT_ERROR_CALL_ORDER);
  }
}

// Compiles a locale with a decimal comma, because few are installed, and selects it for numbers.
bool use_decimal_comma(const std::filesystem::path& directory) {
  std::ofstream(directory / "characters") << "CHARMAP\n<U002C> \\x2c\nEND CHARMAP\n";
  std::ofstream(directory / "source")
      << "LC_NUMERIC\ndecimal_point \"<U002C>\"\ngrouping -1\nEND LC_NUMERIC\n";
  const std::string command =
      "cd " + directory.string() + " && localedef --force --quiet -f ./characters -i ./source ./comma";
  [[maybe_unused]] const int status = std::system(command.c_str());  // nonzero for an incomplete locale
  setenv("LOCPATH", directory.c_str(), 1);
  const bool exists = std::setlocale(LC_NUMERIC, "comma") != nullptr;
  unsetenv("LOCPATH");
  return exists;
}

TEST(PublicSession, AcceptsATimeoutInALocaleWithADecimalComma) {
  const Scratch scratch;
  if (!use_decimal_comma(scratch.path)) GTEST_SKIP() << "localedef is unavailable";
  EXPECT_EQ(message_of([] { tacit::Session("local", {.timeout_s = 2.5}); }), "");
  (void)std::setlocale(LC_NUMERIC, "C");
}

TEST(PublicSession, RestoresTheOwnModelAfterAnException) {
  const auto body = [](int /*rank*/, const tacit::SessionOptions& options) {
    Rank rank("local(period=100)", options);
    rank.train_until(3);
    const std::vector<float> own = rank.x;
    EXPECT_NE(rank.session.averaged([&] { return rank.x; }), own);
    EXPECT_THROW(rank.session.averaged([] { throw std::out_of_range("evaluation"); }), std::out_of_range);
    EXPECT_EQ(rank.x, own);
    rank.train_until(5);
    rank.session.end();
  };
  EXPECT_THAT(run_ranks(2, body), Each(""));
}

TEST(PublicSession, AFailedUpdateFailsTheOtherRanks) {
  const auto errors = run_ranks(2, [](int index, const tacit::SessionOptions& options) {
    Rank rank("local(period=1)", options);
    if (index == 1) {
      EXPECT_THROW(rank.session.step(1, 0.1, [] { throw std::bad_alloc(); }), std::bad_alloc);
    }
    rank.train_until(5);
  });
  EXPECT_THAT(errors[0], HasSubstr("rank 1"));
  EXPECT_THAT(errors[1], HasSubstr("closed by a failed update"));
}

TEST(PublicSession, CountsStepsAveragesAndBytes) {
  const auto body = [](int /*rank*/, const tacit::SessionOptions& options) {
    Rank rank("local(period=4)", options);
    const double initial_bytes = rank.session.stats().bytes;
    rank.train_until(21);
    const tacit::Record stats = rank.session.stats();
    EXPECT_EQ(stats.step, 21);
    EXPECT_EQ(stats.averages, 5);
    EXPECT_EQ(stats.period, 4);
    EXPECT_THAT(stats.bytes - initial_bytes, testing::AllOf(testing::Ge(5 * 400), testing::Le(5 * 600)));
    rank.session.end();
  };
  EXPECT_THAT(run_ranks(2, body), Each(""));
}

TEST(PublicSession, ResumesBitwiseWithAPythonRule) {
  const Scratch scratch;
  const auto body = [&](int index, const tacit::SessionOptions& options) {
    const std::filesystem::path file = scratch.path / std::to_string(index);
    Rank rank("gossip(schedule=" TACIT_EXAMPLES "/aga_rule.py)", options);
    rank.train_until(9);  // while the rule still changes its initial loss
    rank.session.save(file);
    rank.train_until(120);
    const std::vector<float> expected = rank.x;
    const long period = rank.session.stats().period;
    EXPECT_GT(period, 4);
    rank.session.load(file);
    EXPECT_EQ(rank.session.stats().step, 9);
    rank.train_until(120);
    EXPECT_EQ(rank.x, expected);
    EXPECT_EQ(rank.session.stats().period, period);
    rank.session.end();
  };
  EXPECT_THAT(run_ranks(3, body), Each(""));
}

TEST(PublicSession, RejectsTheCheckpointOfARuleWithOtherDefaults) {
  const Scratch scratch;
  const std::string path = scratch.path / "rule.py";
  for (const int period : {8, 2}) {
    std::ofstream(path) << "class Rule:\n  def __init__(self, p=" << period << "): self.p = p\n"
                        << "  def start(self, run): return self.p\n  next = start\n";
    const auto body = [&](int index, const tacit::SessionOptions& options) {
      Rank rank(tacit::Method::local(tacit::Schedule(path)), options);
      if (period == 2) rank.session.load(scratch.path / std::to_string(index));
      rank.train_until(period == 2 ? 40 : 10);
      rank.session.save(scratch.path / std::to_string(index));
      rank.session.end();
    };
    const std::vector<std::string> errors = run_ranks(2, body);
    if (period == 8) {
      EXPECT_THAT(errors, Each(""));
    } else {
      EXPECT_THAT(errors, testing::Contains(HasSubstr("defaults have changed")));
    }
  }
}

}  // namespace
}  // namespace public_test
