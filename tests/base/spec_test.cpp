#include "base/spec.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <string>

#include "base/key.h"
#include "error_of.h"

namespace tacit::spec_test {
namespace {

std::string reprinted(std::string_view text) {
  return print(parse_spec(text));
}

std::string error_of(std::string_view text) {
  return test::error_of([&] { return parse_spec(text); });
}

// Generates random specs with values of every type, nested up to a given depth.
class SpecGenerator {
 public:
  explicit SpecGenerator(std::uint64_t seed) : key_(Key{99}.at(seed)) {}

  ParsedSpec spec(int depth) {
    ParsedSpec result{word(), {}};
    const std::uint64_t positional = below(3), named = below(3);
    for (std::uint64_t i = 0; i < positional; ++i) result.args.push_back({"", value(depth)});
    for (std::uint64_t i = 0; i < named; ++i) result.args.push_back({word(), value(depth)});
    return result;
  }

 private:
  std::uint64_t below(std::uint64_t count) { return key_.below(count, next_++); }

  std::string pick(std::string_view alphabet, std::uint64_t max_length) {
    std::string result;
    for (std::uint64_t i = below(max_length + 1); i > 0; --i) result += alphabet[below(alphabet.size())];
    return result;
  }

  std::string word() { return "ab_Z"[below(4)] + pick("abz_AZ019-./~", 8); }

  Value value(int depth) {
    switch (below(depth > 0 ? 6 : 4)) {
      case 0: return below(2) == 1;
      case 1: return static_cast<std::int64_t>(key_.bits(next_++));
      case 2: return std::ldexp(key_.normal(next_++), static_cast<int>(below(200)) - 100);
      case 3: return pick("ab \"\\(),=[]\n1.", 10);
      case 4: return list(depth - 1);
      default: return spec(depth - 1);
    }
  }

  List list(int depth) {
    List result;
    for (std::uint64_t i = below(4); i > 0; --i) result.push_back(value(depth));
    return result;
  }

  Key key_;
  std::uint64_t next_ = 0;
};

TEST(Spec, ParsesPositionalKeywordAndNestedArguments) {
  const ParsedSpec parsed = parse_spec("warmup( 1000, then = every(16) )");
  EXPECT_EQ(parsed.name, "warmup");
  ASSERT_EQ(parsed.args.size(), 2u);
  EXPECT_EQ(parsed.args[0].name, "");
  EXPECT_EQ(std::get<std::int64_t>(parsed.args[0].value), 1000);
  EXPECT_EQ(parsed.args[1].name, "then");
  EXPECT_EQ(std::get<ParsedSpec>(parsed.args[1].value).name, "every");
}

TEST(Spec, PreservesValueTypes) {
  const ParsedSpec parsed = parse_spec("f(true, 3, 3.0, \"3\", [1, 2.5], g, +7, -.5, 1e-3, ./a/b-c.txt)");
  const std::size_t kinds[] = {0, 1, 2, 3, 4, 5, 1, 2, 2, 5};
  ASSERT_EQ(parsed.args.size(), std::size(kinds));
  for (std::size_t i = 0; i < std::size(kinds); ++i) EXPECT_EQ(parsed.args[i].value.index(), kinds[i]) << i;
}

TEST(Spec, PrintsCanonicalForm) {
  EXPECT_EQ(reprinted("ring"), "ring");
  EXPECT_EQ(reprinted(" ring( ) "), "ring");
  EXPECT_EQ(reprinted("topk(density=1e-2)"), "topk(density=0.01)");
  EXPECT_EQ(reprinted("f(x=2.0,y=[ 1,2 ],z=true)"), "f(x=2.0, y=[1, 2], z=true)");
  EXPECT_EQ(reprinted("f(\"a \\\"b\\\" \\\\c\")"), "f(\"a \\\"b\\\" \\\\c\")");
}

TEST(Spec, PrintAndParseRoundTrip) {
  for (std::uint64_t seed = 0; seed < 2000; ++seed) {
    const ParsedSpec generated = SpecGenerator(seed).spec(3);
    const std::string text = print(generated);
    const ParsedSpec parsed = parse_spec(text);
    ASSERT_EQ(parsed, generated) << text;
    ASSERT_EQ(print(parsed), text);
  }
}

TEST(Spec, TruncatedInputNeverCrashes) {
  for (std::uint64_t seed = 0; seed < 100; ++seed) {
    const std::string text = print(SpecGenerator(seed).spec(2));
    for (std::size_t end = 0; end < text.size(); ++end) (void)error_of(std::string_view(text).substr(0, end));
  }
}

TEST(Spec, ErrorsReportFirstInvalidCharacter) {
  EXPECT_EQ(error_of(""), "'': expected a name at the end");
  EXPECT_EQ(error_of("7"), "'7': expected a name at character 1 ('7')");
  EXPECT_EQ(error_of("a b"), "'a b': expected end of input at character 3 ('b')");
  EXPECT_EQ(error_of("every(6"), "'every(6': expected ',' or ')' at the end");
  EXPECT_EQ(error_of("every(6 7)"), "'every(6 7)': expected ',' or ')' at character 9 ('7')");
  EXPECT_EQ(error_of("every(,)"), "'every(,)': expected a name at character 7 (',')");
  EXPECT_EQ(error_of("every(period=)"), "'every(period=)': expected a name at character 14 (')')");
  EXPECT_EQ(error_of("every(period="), "'every(period=': expected a value at the end");
  EXPECT_EQ(error_of("f([1, 2)"), "'f([1, 2)': expected ',' or ']' at character 8 (')')");
  EXPECT_EQ(error_of("f(\"open)"), "'f(\"open)': expected a closing '\"' at the end");
}

TEST(Spec, RejectsMalformedAndNonFiniteNumbers) {
  for (const std::string number : {"1e999", "-1e999", "3x", "1.2.3", "--1", "+-1", "1-2"}) {
    EXPECT_THAT(error_of("f(" + number + ")"), testing::HasSubstr("expected a finite number at character 3"))
        << number;
  }
}

TEST(Spec, ParsesIpv4AddressAsString) {
  EXPECT_EQ(reprinted("f(a=10.0.0.1, b=1)"), "f(a=\"10.0.0.1\", b=1)");
  EXPECT_THAT(error_of("f(10.0.0.x)"), testing::HasSubstr("expected a finite number"));
}

TEST(Spec, LimitsNestingDepth) {
  std::string calls, lists;
  for (int i = 0; i < 100; ++i) calls += "f(";
  for (int i = 0; i < 100; ++i) lists += "[";
  EXPECT_THAT(error_of(calls), testing::HasSubstr("nested more than 16 levels deep"));
  EXPECT_THAT(error_of("f(" + lists), testing::HasSubstr("nested more than 16 levels deep"));
}

}  // namespace
}  // namespace tacit::spec_test
