#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <fstream>

#include "base/error.h"
#include "data/files.h"
#include "data/images.h"
#include "data/texts.h"
#include "error_of.h"
#include "temp_directory.h"

namespace tacit::data::npy_test {
namespace {

using testing::ElementsAre;
using testing::HasSubstr;

std::string npy(const std::string& type, const std::string& shape, const std::string& data) {
  const std::string header = "{'descr': '" + type + "', 'fortran_order': False, 'shape': " + shape + ", }\n";
  return std::string("\x93NUMPY\x01\0", 8) + static_cast<char>(header.size()) + '\0' + header + data;
}

std::string failure(const std::function<void()>& action) {
  return test::error_of([&] { return action(); });
}

TEST(Npy, ParsesIntegersOfAnyWidth) {
  const auto values = [](const std::string& file) {
    const IntArrayView array = parse_npy(file, "x");
    std::vector<std::int64_t> all;
    for (std::size_t i = 0; i < array.size(); ++i) all.push_back(array[i]);
    return all;
  };
  const std::string bytes = npy("|u1", "(2, 3)", "\1\2\3\4\5\xff");
  EXPECT_THAT(parse_npy(bytes, "x").shape, ElementsAre(2, 3));
  EXPECT_THAT(values(bytes), ElementsAre(1, 2, 3, 4, 5, 255));
  EXPECT_THAT(values(npy("<i2", "(2,)", std::string("\1\0\xff\xff", 4))), ElementsAre(1, -1));
  EXPECT_THAT(values(npy("<i8", "()", std::string("\7\0\0\0\0\0\0\0", 8))), ElementsAre(7));
}

TEST(Npy, RejectsSizeMismatchAndUnsupportedDtype) {
  const std::string good = npy("|u1", "(5,)", "12345");
  EXPECT_NO_THROW(parse_npy(good, "x"));
  for (std::size_t size = 0; size < good.size(); ++size)
    EXPECT_THROW(parse_npy(good.substr(0, size), "x"), RuntimeError) << size;
  EXPECT_THROW(parse_npy(good + "6", "x"), RuntimeError);
  EXPECT_THAT(failure([] { parse_npy(npy("<f4", "(1,)", "1234"), "x.npy"); }),
              HasSubstr("x.npy has dtype '<f4'"));
  EXPECT_THROW(parse_npy(npy("|u1", "(9999999999, 9999999999)", "12345"), "x"), RuntimeError);
}

class ArrayFiles : public testing::Test {
 protected:
  void write(const std::string& name, const std::string& bytes) {
    std::ofstream(directory_.path() / name, std::ios::binary) << bytes;
  }
  void write_set(const std::string& name) {
    write(name + "-images.npy", npy("|u1", "(2, 2, 3)", "abcdefABCDEF"));
    write(name + "-labels.npy", npy("<i2", "(2,)", std::string("\1\0\0\0", 4)));
  }
  [[nodiscard]] std::string source(const std::string& extra_args) const {
    return "arrays(path=\"" + directory_.path().string() + "\", height=2, width=3" + extra_args + ")";
  }

  TempDirectory directory_;
};

TEST_F(ArrayFiles, LoadsImagesAndLabels) {
  write_set("train");
  write_set("test");
  const ImageSets sets = image_sources().make(source(", classes=2"))->load(Key(0));
  EXPECT_EQ(sets.train.pixels.size(), 12U);
  EXPECT_THAT(sets.test.labels, ElementsAre(1, 0));
  EXPECT_THAT(failure([&] { (void)image_sources().make(source(", classes=1"))->load(Key(0)); }),
              HasSubstr("train-labels.npy contains 1, which is outside the range 0 to 0"));
  EXPECT_THAT(failure([&] { (void)image_sources().make(source(", channels=3"))->load(Key(0)); }),
              HasSubstr("does not contain 2 images (one per label) of shape 3 x 2 x 3"));
}

TEST_F(ArrayFiles, LoadsTokenIds) {
  write("train.npy", npy("|u1", "(4,)", "\1\2\3\4"));
  write("test.npy", npy("|u1", "(1,)", "\1"));
  const std::string tokens = "tokens(path=\"" + directory_.path().string() + "\", vocab_size=";
  EXPECT_THAT(text_sources().make(tokens + "5)")->load(Key(0)).train, ElementsAre(1, 2, 3, 4));
  EXPECT_THAT(failure([&] { (void)text_sources().make(tokens + "4)")->load(Key(0)); }),
              HasSubstr("train.npy contains 4, which is outside the range 0 to 3"));
}

}  // namespace
}  // namespace tacit::data::npy_test
