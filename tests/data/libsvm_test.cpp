#include "data/libsvm.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <set>

#include "error_of.h"
#include "tasks/task.h"
#include "temp_directory.h"

namespace tacit::libsvm_test {
namespace {

using data::parse_libsvm;

std::string parse_error(const std::string& text) {
  return test::error_of([&] { return parse_libsvm(text, "file.svm"); });
}

std::string write_temp_file(const std::string& name, const std::string& text) {
  static const TempDirectory directory;
  return directory.write(name, text).string();
}

std::string task_error(const std::string& spec, int nodes) {
  return test::error_of([&] { return tasks().make(spec)->shard(nodes, Key(0)); });
}

TEST(Libsvm, ParsesRowsAndLabels) {
  const auto rows = parse_libsvm("+1 1:0.5 3:-2e-3\n\n# a comment\n-1 2:1 # another\r\n-1\n", "file.svm");
  ASSERT_EQ(rows.rows(), 3U);
  EXPECT_EQ(rows.cols, 3U);
  EXPECT_THAT(rows.labels, testing::ElementsAre(1, -1, -1));
  ASSERT_EQ(rows.row(0).size(), 2U);
  EXPECT_EQ(rows.row(0)[1].column, 2U);
  EXPECT_EQ(rows.row(0)[1].value, -2e-3F);
  EXPECT_EQ(rows.row(1)[0].column, 1U);
  EXPECT_TRUE(rows.row(2).empty());
}

TEST(Libsvm, AcceptsZeroOneLabels) {
  EXPECT_THAT(parse_libsvm("0 1:1\n1 1:2", "file.svm").labels, testing::ElementsAre(-1, 1));
}

TEST(Libsvm, ErrorsNameFileAndLine) {
  EXPECT_EQ(parse_error("1 1:1\n1 2:nan\n"),
            "libsvm: file.svm:2: the value must be a finite number, got 'nan'");
  EXPECT_EQ(parse_error("1 1:inf"), "libsvm: file.svm:1: the value must be a finite number, got 'inf'");
  EXPECT_EQ(parse_error("1 1:1e99"), "libsvm: file.svm:1: the value must be a finite number, got '1e99'");
  EXPECT_EQ(parse_error("1 1:"), "libsvm: file.svm:1: the value must be a finite number, got ''");
  EXPECT_EQ(parse_error("1 3:1 2:1"), "libsvm: file.svm:1: indices must be increasing, got 2 after 3");
  EXPECT_EQ(parse_error("1 3:1 3:1"), "libsvm: file.svm:1: indices must be increasing, got 3 after 3");
  EXPECT_EQ(parse_error("1 0:1"), "libsvm: file.svm:1: an index must be a positive integer, got '0'");
  EXPECT_EQ(parse_error("1 x:1"), "libsvm: file.svm:1: an index must be a positive integer, got 'x'");
  EXPECT_EQ(parse_error("1 99999999999:1"),
            "libsvm: file.svm:1: an index must be a positive integer, got '99999999999'");
  EXPECT_EQ(parse_error("1 word"), "libsvm: file.svm:1: expected index:value, got 'word'");
  EXPECT_EQ(parse_error("cat 1:1"), "libsvm: file.svm:1: the label must be a finite number, got 'cat'");
  EXPECT_EQ(parse_error("2 1:1"), "libsvm: file.svm:1: labels must be -1 and 1 or 0 and 1, got 2");
  EXPECT_EQ(parse_error("-1 1:1\n1 1:1\n0 1:1"),
            "libsvm: file.svm:3: label 0 conflicts with label -1 on line 1; use -1 and 1 or 0 and 1");
}

TEST(Libsvm, RejectsMissingOrEmptyFiles) {
  EXPECT_THAT(parse_error(""), testing::HasSubstr("file.svm contains no rows"));
  EXPECT_THAT(parse_error("# nothing\n\n"), testing::HasSubstr("file.svm contains no rows"));
  EXPECT_THAT(parse_error("1\n-1\n"), testing::HasSubstr("file.svm contains no features"));
  EXPECT_THAT(task_error("libsvm(path=\"/no/such/file\")", 1),
              testing::HasSubstr("neither /no/such/file nor"));
  EXPECT_THAT(task_error("libsvm(path=\"" + testing::TempDir() + "\")", 1),
              testing::HasSubstr("pass the path of the dataset"));
  EXPECT_THAT(task_error("libsvm()", 1), testing::HasSubstr("missing required argument path"));
  const std::string two = write_temp_file("two.svm", "1 1:1\n-1 2:1\n");
  EXPECT_THAT(task_error("libsvm(path=\"" + two + "\")", 3), testing::HasSubstr("use at most 2 nodes"));
}

// Only row i has feature i, so the gradient at zero reveals which rows a step used.
TEST(LibsvmTask, VisitsEveryRowOncePerEpoch) {
  constexpr int nodes = 3;
  constexpr std::size_t rows = 30;
  std::string text;
  for (std::size_t i = 1; i <= rows; ++i) text += "1 " + std::to_string(i) + ":1\n";
  const auto work =
      tasks()
          .make("libsvm(path=\"" + write_temp_file("each.svm", text) + "\", batch=5, bias=false)")
          ->shard(nodes, Key(1));
  ASSERT_EQ(work->steps_per_epoch(), 2);
  const std::vector<float> x(rows);
  std::vector<float> g(rows);
  for (long epoch = 0; epoch < 3; ++epoch) {
    std::multiset<std::size_t> seen;
    for (int node = 0; node < nodes; ++node) {
      for (long step = 2 * epoch; step < 2 * epoch + 2; ++step) {
        work->gradient({node, nodes, step, Key(9)}, x, g, {});
        for (std::size_t j = 0; j < rows; ++j) {
          if (g[j] != 0) seen.insert(j);
        }
      }
    }
    EXPECT_EQ(seen.size(), rows);
    EXPECT_EQ(std::set<std::size_t>(seen.begin(), seen.end()).size(), rows);
  }
}

TEST(LibsvmTask, EvaluatesOnTheTestFile) {
  const std::string train = write_temp_file("train.svm", "1 1:1\n-1 2:1\n");
  const std::string test = write_temp_file("test.svm", "1 1:1 9:5\n-1 1:1\n-1 2:3\n");
  const std::string task = "libsvm(path=\"" + train + "\", test=\"" + test + "\"";
  const std::vector<float> x = {2, -2, 1};
  const Score score =
      tasks().make(task + ", bias=false)")->shard(1, Key(0))->evaluate(ConstVec(x).first(2), 0, 1, {});
  EXPECT_EQ(score.count, 3);
  EXPECT_EQ(score.correct, 2);
  EXPECT_NEAR(score.loss, std::log1p(std::exp(-2.0)) + std::log1p(std::exp(2.0)) + std::log1p(std::exp(-6.0)),
              1e-6);
  // the bias shifts the outputs to 3, 3 and -5
  const Score shifted = tasks().make(task + ")")->shard(1, Key(0))->evaluate(x, 0, 1, {});
  EXPECT_NEAR(shifted.loss,
              std::log1p(std::exp(-3.0)) + std::log1p(std::exp(3.0)) + std::log1p(std::exp(-5.0)), 1e-6);
}

// Returns the score after `steps` steps of plain SGD on one node.
Score score_after_training(const std::string& task, long steps, float lr) {
  const auto instance = tasks().make(task);
  const auto work = instance->shard(1, Key(0));
  std::vector<float> x(instance->layout().size()), g(x.size());
  for (long step = 0; step < steps; ++step) {
    work->gradient({0, 1, step, Key(0)}, x, g, {});
    for (std::size_t j = 0; j < x.size(); ++j) x[j] -= lr * g[j];
  }
  return work->evaluate(x, 0, 1, {});
}

// One row in ten is positive, and only the magnitude of its feature distinguishes it.
TEST(LibsvmTask, NeedsBiasIfAllFeaturesArePositive) {
  std::string text;
  for (int i = 0; i < 100; ++i) text += i % 10 == 0 ? "1 1:2\n" : "-1 1:1\n";
  const std::string task = "libsvm(path=\"" + write_temp_file("uneven.svm", text) + "\", l2=0.001";
  EXPECT_EQ(score_after_training(task + ")", 3000, 0.5F).correct, 100);
  EXPECT_EQ(score_after_training(task + ", bias=false)", 3000, 0.5F).correct, 90);
}

TEST(LibsvmTask, LearnsA9a) {
  const char* directory = std::getenv("TACIT_DATA");
  const std::string path = directory == nullptr ? "" : std::string(directory) + "/libsvm/a9a";
  if (directory == nullptr || !std::filesystem::exists(path))
    GTEST_SKIP() << "TACIT_DATA does not contain libsvm/a9a";
  const auto rows = data::read_libsvm(path);
  EXPECT_EQ(rows.rows(), 32561U);
  EXPECT_EQ(rows.cols, 123U);
  EXPECT_EQ(std::count(rows.labels.begin(), rows.labels.end(), 1.0F), 7841);
  const std::string task = "libsvm(path=\"" + path + "\", test=\"" + path + ".t\"";
  for (const char* rest : {")", ", bias=false)"}) {
    const Score score = score_after_training(task + rest, 2000, 0.1F);
    EXPECT_EQ(score.count, 16281);
    EXPECT_NEAR(score.correct / score.count, 0.848, 0.006) << rest;
  }
}

}  // namespace
}  // namespace tacit::libsvm_test
