#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cstring>
#include <nlohmann/json.hpp>

#include "base/error.h"
#include "files/state_file.h"
#include "runner/model_reader.h"
#include "temp_directory.h"

namespace tacit::model_file_test {
namespace {

// A convolution weight, its bias, and a norm layer with running statistics.
class ModelFile : public testing::Test {
 protected:
  void SetUp() override {
    layout_.add("conv.weight", 2, 3);
    layout_.tensors.back().shape = {2, 1, 3, 1};
    layout_.add("conv.bias", 1, 2, false);
    buffers_.statistics.add("norm", 1, 2);
    ModelWriter writer(file_, {layout_, buffers_});
    writer.append(std::span(x_).first(5));
    writer.append(std::span(x_).subspan(5));
    writer.commit(running_);
  }

  void read(const Layout& layout) {
    std::vector<float> x(layout.size()), running(buffers_.size());
    read_model(file_, {layout, buffers_}, x, running);
    EXPECT_EQ(x, x_);
    EXPECT_EQ(running, running_);
  }

  TempDirectory directory_;
  std::filesystem::path file_ = directory_.path() / "model.safetensors";
  Layout layout_;
  ModelBuffers buffers_;
  std::vector<float> x_ = {1, 2, 3, 4, 5, 6, 7, 8}, running_ = {9, 10, 11, 12};
};

TEST_F(ModelFile, WritesSafetensorsWithPyTorchNames) {
  const std::string bytes = TempDirectory::read(file_);
  std::uint64_t size = 0;
  std::memcpy(&size, bytes.data(), sizeof size);
  const auto table = nlohmann::json::parse(bytes.substr(8, size));
  EXPECT_EQ(table["conv.weight"]["shape"], nlohmann::json({2, 1, 3, 1}));
  EXPECT_EQ(table["conv.bias"]["data_offsets"], nlohmann::json({24, 32}));
  EXPECT_EQ(table["norm.running_mean"]["shape"], nlohmann::json({2}));
  EXPECT_EQ(table["norm.running_var"]["dtype"], "F32");
  EXPECT_EQ(bytes.size(), 8 + size + 12 * sizeof(float));
  EXPECT_EQ(size % 8, 0U);
  read(layout_);
}

TEST_F(ModelFile, RejectsDifferentModel) {
  Layout other = layout_;
  other.add("fc.weight", 2, 2);
  EXPECT_THAT([&] { read(other); },
              testing::ThrowsMessage<RuntimeError>(testing::HasSubstr("no tensor 'fc.weight'")));
}

TEST_F(ModelFile, ToleratesCorruptionAndRejectsTruncation) {
  const std::string good = TempDirectory::read(file_);
  std::vector<float> x(x_.size()), running(running_.size());
  for (std::size_t at = 0; at < good.size(); ++at) {
    for (const char flip : {'\x01', '\x10', '\x7f'}) {
      std::string bad = good;
      bad[at] = static_cast<char>(bad[at] ^ flip);
      directory_.write("model.safetensors", bad);
      try {
        read_model(file_, {layout_, buffers_}, x, running);  // without checksums, values may differ
      } catch (const RuntimeError&) {
      }
    }
    directory_.write("model.safetensors", good.substr(0, at));
    EXPECT_THROW(read_model(file_, {layout_, buffers_}, x, running), RuntimeError) << at;
  }
}

}  // namespace
}  // namespace tacit::model_file_test
