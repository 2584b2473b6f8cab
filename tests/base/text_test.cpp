#include "base/text.h"

#include <gmock/gmock.h>

#include "base/error.h"

namespace tacit::text_test {
namespace {

TEST(HostPort, ParsesHostsWithAndWithoutPort) {
  EXPECT_EQ(parse_host_port("master", "a").host, "a");
  EXPECT_FALSE(parse_host_port("master", "a").port);
  EXPECT_EQ(parse_host_port("master", "10.0.0.1:80").host, "10.0.0.1");
  EXPECT_EQ(parse_host_port("master", "10.0.0.1:80").port, 80);
  EXPECT_EQ(parse_host_port("master", "fe80::1").host, "fe80::1");
  EXPECT_EQ(parse_host_port("master", "[fe80::1]:81").host, "fe80::1");
  EXPECT_EQ(parse_host_port("master", "[fe80::1]:81").port, 81);
}

TEST(HostPort, RejectsInvalidHostOrPort) {
  for (const char* text : {"a:", "a:0", "a:99999", "a:x", ":80"}) {
    try {
      parse_host_port("master", text);
      ADD_FAILURE() << text;
    } catch (const RuntimeError& error) {
      EXPECT_THAT(error.what(), testing::StartsWith("master: the ")) << text;
    }
  }
}

}  // namespace
}  // namespace tacit::text_test
