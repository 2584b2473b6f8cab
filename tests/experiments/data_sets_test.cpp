#include "experiments/data_sets.h"

#include <gtest/gtest.h>

#include "base/system.h"
#include "temp_directory.h"

namespace tacit::data_sets_test {
namespace {

TEST(DataSets, UnpackAnArchiveWithoutItsTopDirectory) {
  const TempDirectory temporary;
  const std::filesystem::path directory = temporary.path();
  const std::string command = "cd " + directory.string() +
                              " && mkdir top && echo images >top/batch.bin && tar czf set.tar.gz top"
                              " && sha256sum set.tar.gz >sum";
  ASSERT_EQ(std::system(command.c_str()), 0);
  const std::string sha256 = try_read_file(directory / "sum")->substr(0, 64);
  experiments::download({"set", {{"file://" + (directory / "set.tar.gz").string(), sha256}}},
                        directory / "data", "");
  EXPECT_EQ(try_read_file(directory / "data/set/batch.bin"), "images\n");
  EXPECT_FALSE(exists(directory / "data/set/set.tar.gz"));
}

}  // namespace
}  // namespace tacit::data_sets_test
