#include "backends/tcp/network/forwarder.h"

#include <gtest/gtest.h>

#include <array>
#include <vector>

#include "fake_network.h"

namespace tacit::tcp::forwarder_test {
namespace {

// Two sites with an emulated link between them, in virtual time. On Ethernet, a full packet has 1,448 bytes
// of data and 66 bytes of headers, and the acknowledgment of two packets has only the headers.
class EmulatedLink : public testing::Test {
 protected:
  static constexpr std::size_t packets = 1000;
  static constexpr double bytes_per_s = 10'000;

  EmulatedLink() { forwarder_.splice(connect_site(0), connect_site(1), {0, bytes_per_s}, {1, bytes_per_s}); }

  void send_from(int site) {
    write_all(*sites_[site], sent_, [](const std::error_code&) {});
    read_all(*sites_[1 - site], received_,
             [this, site](const std::error_code&) { arrival_s_[site] = clock_.now(); });
  }
  // Returns the time that the link has taken for each of a site's packets, as bytes at its rate.
  double bytes_per_packet(int site) {
    clock_.run_until(1000);
    return arrival_s_[site] * bytes_per_s / packets;
  }

 private:
  // Returns the forwarder's end of the connection.
  std::unique_ptr<Stream> connect_site(int site) {
    auto end = std::make_unique<test::FakeStream>(network_, loop_, site);
    sites_[site] = std::make_unique<test::FakeStream>(network_, loop_, site);
    test::FakeStream::connect(*end, *sites_[site]);
    return end;
  }

  test::VirtualClock clock_;
  test::FakeNetwork network_{clock_, Key(0)};
  test::VirtualLoop loop_{clock_, [] {}};
  std::array<std::unique_ptr<test::FakeStream>, 2> sites_;
  Forwarder forwarder_{loop_};
  std::vector<std::byte> sent_{packets * 1448}, received_{packets * 1448};
  std::array<double, 2> arrival_s_{};
};

TEST_F(EmulatedLink, CarriesTheHeadersOfPackets) {
  send_from(0);
  EXPECT_NEAR(bytes_per_packet(0), 1448 + 66, 5);
}

TEST_F(EmulatedLink, CarriesTheAcknowledgmentsOfTheOtherDirection) {
  send_from(0);
  send_from(1);
  EXPECT_NEAR(bytes_per_packet(0), 1448 + 66 + 33, 5);
  EXPECT_NEAR(bytes_per_packet(1), 1448 + 66 + 33, 5);
}

}  // namespace
}  // namespace tacit::tcp::forwarder_test
