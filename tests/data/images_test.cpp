#include "data/images.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <zlib.h>

#include <cstdlib>
#include <filesystem>
#include <fstream>

#include "base/error.h"
#include "data/files.h"
#include "error_of.h"
#include "temp_directory.h"

namespace tacit::data::images_test {
namespace {

using testing::HasSubstr;

std::string failure(const std::string& source) {
  return test::error_of([&] { return image_sources().make(source)->load(Key(0)); });
}

std::string idx(std::vector<unsigned char> header, std::size_t bytes, char value = 1) {
  return std::string(header.begin(), header.end()) + std::string(bytes, value);
}

TEST(Idx, ParsesShapeAndBytes) {
  const std::string file = idx({0, 0, 8, 2, 0, 0, 0, 3, 0, 0, 0, 2}, 6, 7);
  const IntArrayView read = parse_idx(file, "x");
  EXPECT_THAT(read.shape, testing::ElementsAre(3, 2));
  ASSERT_EQ(read.size(), 6U);
  for (std::size_t i = 0; i < read.size(); ++i) EXPECT_EQ(read[i], 7);
}

TEST(Idx, RejectsSizeMismatchAndUnsupportedType) {
  const std::string good = idx({0, 0, 8, 1, 0, 0, 0, 5}, 5);
  EXPECT_NO_THROW(parse_idx(good, "x"));
  for (std::size_t size = 0; size < good.size(); ++size)
    EXPECT_THROW(parse_idx(good.substr(0, size), "x"), RuntimeError);
  EXPECT_THROW(parse_idx(good + "1", "x"), RuntimeError);
  EXPECT_THROW(parse_idx(idx({0, 0, 13, 1, 0, 0, 0, 5}, 20), "x"), RuntimeError);  // floats
  EXPECT_THROW(
      parse_idx(idx({0, 0, 8, 3, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255}, 9), "x"),
      RuntimeError);
}

// A dataset with two training images and one test image.
class MnistFiles : public testing::Test {
 protected:
  void SetUp() override {
    write("train-images-idx3-ubyte", idx({0, 0, 8, 3, 0, 0, 0, 2, 0, 0, 0, 28, 0, 0, 0, 28}, 2 * 784));
    write("train-labels-idx1-ubyte", idx({0, 0, 8, 1, 0, 0, 0, 2}, 2, 9));
    write("t10k-images-idx3-ubyte", idx({0, 0, 8, 3, 0, 0, 0, 1, 0, 0, 0, 28, 0, 0, 0, 28}, 784));
    write("t10k-labels-idx1-ubyte", idx({0, 0, 8, 1, 0, 0, 0, 1}, 1, 0));
  }
  void write(const std::string& name, const std::string& bytes) {
    std::ofstream(directory_.path() / name, std::ios::binary) << bytes;
  }
  std::string source() const { return "mnist(path=\"" + directory_.path().string() + "\")"; }

  TempDirectory directory_;
};

TEST_F(MnistFiles, LoadsPlainAndGzippedFiles) {
  const ImageSets plain = image_sources().make(source())->load(Key(0));
  EXPECT_EQ(plain.train.size(), 2U);
  EXPECT_THAT(plain.train.labels, testing::ElementsAre(9, 9));
  const auto path = directory_.path() / "train-labels-idx1-ubyte";
  const std::string bytes = TempDirectory::read(path);
  gzFile compressed = gzopen((path.string() + ".gz").c_str(), "wb");
  gzwrite(compressed, bytes.data(), static_cast<unsigned>(bytes.size()));
  gzclose(compressed);
  std::filesystem::remove(path);
  EXPECT_EQ(image_sources().make(source())->load(Key(0)).train.labels, plain.train.labels);
  std::filesystem::resize_file(path.string() + ".gz", 20);
  EXPECT_THAT(failure(source()), HasSubstr("corrupt"));
}

TEST_F(MnistFiles, RejectsInconsistentFiles) {
  write("train-labels-idx1-ubyte", idx({0, 0, 8, 1, 0, 0, 0, 3}, 3));
  EXPECT_THAT(failure(source()), HasSubstr("label for each of the 2 images"));
  write("train-labels-idx1-ubyte", idx({0, 0, 8, 1, 0, 0, 0, 2}, 2, 10));
  EXPECT_THAT(failure(source()), HasSubstr("contains label 10"));
  std::filesystem::remove(directory_.path() / "t10k-images-idx3-ubyte");
  write("train-labels-idx1-ubyte", idx({0, 0, 8, 1, 0, 0, 0, 2}, 2, 1));
  EXPECT_THAT(failure(source()), HasSubstr("t10k-images-idx3-ubyte"));
}

TEST(Cifar10, ParsesAndValidatesRecords) {
  const TempDirectory directory;
  const std::string source = "cifar10(path=\"" + directory.path().string() + "\")";
  const std::string record = std::string(1, 3) + std::string(3072, 5);
  directory.write("data_batch_1.bin", record + record);
  directory.write("test_batch.bin", record);
  EXPECT_THAT(image_sources().make(source)->load(Key(0)).train.labels, testing::ElementsAre(3, 3));
  directory.write("data_batch_2.bin", record + "x");
  EXPECT_THAT(failure(source), HasSubstr("data_batch_2.bin has 3074 bytes"));
  directory.write("data_batch_2.bin", std::string(1, 11) + std::string(3072, 5));
  EXPECT_THAT(failure(source), HasSubstr("contains label 11 in record 0"));
}

TEST(Images, LoadsRealDatasets) {
  const char* const directory = std::getenv("TACIT_DATA");
  const std::string data = directory == nullptr ? "" : directory;
  if (!std::filesystem::exists(data + "/mnist")) GTEST_SKIP() << "TACIT_DATA does not contain mnist";
  const ImageSets digits = image_sources().make("mnist(path=\"" + data + "/mnist\")")->load(Key(0));
  EXPECT_EQ(digits.train.size(), 60000U);
  EXPECT_EQ(digits.test.size(), 10000U);
  const ImageSets cifar = image_sources().make("cifar10(path=\"" + data + "/cifar10\")")->load(Key(0));
  EXPECT_EQ(cifar.train.size(), 20000U);
}

TEST(Images, SyntheticDataDependsOnlyOnKey) {
  const auto source = image_sources().make("synthetic(size=5, samples=40, eval_samples=10)");
  EXPECT_EQ(source->load(Key(3)).train.pixels, source->load(Key(3)).train.pixels);
  EXPECT_NE(source->load(Key(3)).train.pixels, source->load(Key(4)).train.pixels);
}

}  // namespace
}  // namespace tacit::data::images_test
