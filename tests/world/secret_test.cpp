#include "world/tcp/secret.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "refusal.h"
#include "tcp_ranks.h"

namespace tacit::tcp::test::secret_test {
namespace {

using testing::AllOf;
using testing::HasSubstr;
using testing::Not;

std::string refusal(const Environment& environment) {
  return tacit::test::refusal_of([&] { return find_secret(environment); });
}

std::string file_with(const ScratchFolder& folder, const std::string& text, std::filesystem::perms mode) {
  const auto path = folder.write("secret", text);
  std::filesystem::permissions(path, mode);
  return path.string();
}

constexpr auto own = std::filesystem::perms::owner_read | std::filesystem::perms::owner_write;

TEST(Secret, DefaultsToZeros) {
  const Secret secret = find_secret(only({}));
  EXPECT_FALSE(secret.given);
  EXPECT_EQ(secret.bytes, Secret{}.bytes);
}

TEST(Secret, IsReadFromTheVariable) {
  const Secret secret = find_secret(only({{"TACIT_SECRET", "0aFf" + std::string(60, '1')}}));
  EXPECT_TRUE(secret.given);
  EXPECT_EQ(secret.bytes[0], std::byte{0x0a});
  EXPECT_EQ(secret.bytes[1], std::byte{0xff});
  EXPECT_EQ(secret.bytes[31], std::byte{0x11});
}

TEST(Secret, IsReadFromAPrivateFile) {
  const ScratchFolder folder;
  const std::string path = file_with(folder, some_secret + "\n", own);
  EXPECT_EQ(find_secret(only({{"TACIT_SECRET_FILE", path}})).bytes,
            find_secret(only({{"TACIT_SECRET", some_secret}})).bytes);
}

TEST(Secret, VariableOverridesTheFile) {
  const Environment both = only({{"TACIT_SECRET", some_secret}, {"TACIT_SECRET_FILE", "/nowhere"}});
  EXPECT_EQ(find_secret(both).bytes[0], std::byte{0x77});
}

TEST(Secret, RejectsAFileAccessibleToOthers) {
  const ScratchFolder folder;
  for (const auto more : {std::filesystem::perms::group_read, std::filesystem::perms::others_read,
                          std::filesystem::perms::group_write}) {
    const std::string path = file_with(folder, some_secret, own | more);
    EXPECT_THAT(refusal(only({{"TACIT_SECRET_FILE", path}})), AllOf(HasSubstr("chmod 600"), HasSubstr(path)));
  }
}

TEST(Secret, RejectsAMissingOrIrregularFile) {
  EXPECT_THAT(refusal(only({{"TACIT_SECRET_FILE", "/nowhere/at/all"}})), HasSubstr("/nowhere/at/all"));
  EXPECT_THAT(refusal(only({{"TACIT_SECRET_FILE", "/tmp"}})), HasSubstr("is not a regular file"));
}

TEST(Secret, ErrorsDoNotRevealTheSecret) {
  const ScratchFolder folder;
  const std::string cut = some_secret.substr(1), letters = "g" + cut;
  const auto hides_it = Not(HasSubstr(cut.substr(0, 8)));  // a shorter prefix could match the pid in the path
  for (const std::string& wrong : {cut, letters, some_secret + "7"}) {
    EXPECT_THAT(refusal(only({{"TACIT_SECRET", wrong}})),
                AllOf(HasSubstr("64 hexadecimal digits"), HasSubstr("openssl rand -hex 32"), hides_it));
    const std::string path = file_with(folder, wrong, own);
    EXPECT_THAT(refusal(only({{"TACIT_SECRET_FILE", path}})), AllOf(HasSubstr("64"), hides_it));
  }
}

TEST(Secret, RejectsAllZeros) {
  EXPECT_THAT(refusal(only({{"TACIT_SECRET", std::string(64, '0')}})), HasSubstr("zeros"));
}

}  // namespace
}  // namespace tacit::tcp::test::secret_test
