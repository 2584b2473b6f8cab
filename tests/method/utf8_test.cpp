#include "method/utf8.h"

#include <gtest/gtest.h>

#include "base/error.h"
#include "method/recipe.h"

namespace tacit::utf8_test {
namespace {

TEST(Utf8, RoundTripsThroughEscaping) {
  std::string all;
  for (int byte = 0; byte < 256; ++byte) all += static_cast<char>(byte);
  const std::string escaped = escape_utf8(all);
  EXPECT_EQ(unescape_utf8(escaped), all);
  EXPECT_TRUE(is_utf8(escaped));
  EXPECT_EQ(unescape_utf8("ö is not escaped"), "ö is not escaped");
}

TEST(Utf8, AcceptsOnlyValidShortestForms) {
  for (const char* good : {"", "a", "é", "\uFEFF", "\U0010FFFF", "日本"}) EXPECT_TRUE(is_utf8(good)) << good;
  for (const char* bad :
       {"\x80", "\xC3", "\xC0\x80", "\xE0\x80\x80", "\xED\xA0\x80", "\xF4\x90\x80\x80", "\xC3(", "\xFF"}) {
    EXPECT_FALSE(is_utf8(bad)) << bad;
  }
}

TEST(Utf8, IsAllowedInStringsAndComments) {
  EXPECT_EQ(parse_recipe("description = \"né 日本\"  # ö\n").description, "né 日本");
  EXPECT_EQ(parse_recipe("description = \"\"\"né \\\n  é\"\"\"").description, "né é");
}

void expect_error(const char* toml, const char* message) {
  try {
    (void)parse_recipe(toml, "mine.toml");
    ADD_FAILURE() << "accepted " << toml;
  } catch (const RuntimeError& error) {
    EXPECT_STREQ(error.what(), message);
  }
}

TEST(Utf8, RejectsUnquotedOrInvalidCharacters) {
  expect_error("seed = 1\né = 1\n", "mine.toml, line 2: non-ASCII characters must be quoted");
  expect_error("description = \"\xC3(\"\n", "mine.toml, line 1: description must be UTF-8");
}

}  // namespace
}  // namespace tacit::utf8_test
