#include "report/live.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <chrono>
#include <fstream>
#include <optional>
#include <thread>

#include "base/error.h"
#include "raw_socket.h"
#include "temp_directory.h"

namespace tacit::live_test {
namespace {

constexpr const char* header =
    R"({"type":"run","format_version":2,"method":"local","task":"mlp","backend":"sim","nodes":4,"steps":100})"
    "\n";

std::string metrics_line(int step) {
  return "{\"type\":\"metrics\",\"step\":" + std::to_string(step) + ",\"val/loss\":0.5}\n";
}

int port_of(const LiveReport& live) {
  return std::stoi(live.url().substr(live.url().rfind(':') + 1));
}

RawSocket send_request(const LiveReport& live, const std::string& path,
                       const std::string& host = "localhost") {
  RawSocket socket(port_of(live));
  socket.send("GET " + path + " HTTP/1.1\r\nHost: " + host + "\r\n\r\n");
  return socket;
}

std::string received(const RawSocket& socket, double seconds = 10) {
  const auto bytes = socket.receive(1 << 22, seconds);
  return {reinterpret_cast<const char*>(bytes.data()), bytes.size()};
}

std::string response_to(const LiveReport& live, const std::string& request) {
  const RawSocket socket(port_of(live));
  socket.send(request);
  return received(socket);
}

// Receives from an event stream until `text` has arrived or the stream stalls.
std::string received_until(const RawSocket& socket, const std::string& text) {
  std::string events;
  while (events.find(text) == std::string::npos) {
    const auto first = socket.receive(1);
    if (first.empty()) break;
    events += static_cast<char>(first[0]) + received(socket, 0.05);
  }
  return events;
}

class LivePage : public testing::Test {
 protected:
  LivePage() : path_(directory_.write("run.jsonl.partial", header + metrics_line(10))) {
    live_.emplace("0", std::vector{directory_.path().string()});
  }
  void append(const std::string& text) const { std::ofstream(path_, std::ios::app) << text; }

  TempDirectory directory_;
  std::filesystem::path path_;
  std::optional<LiveReport> live_;
};

TEST_F(LivePage, ShowsLatestRecords) {
  EXPECT_NE(received(send_request(*live_, "/")).find("at step 10 of 100"), std::string::npos);
  append(metrics_line(20));
  std::string page;
  for (int tries = 0; tries < 50 && page.find("at step 20 of 100") == std::string::npos; ++tries) {
    std::this_thread::sleep_for(std::chrono::milliseconds(100));  // rendering is rate-limited
    page = received(send_request(*live_, "/"));
  }
  EXPECT_TRUE(page.starts_with("HTTP/1.1 200 OK\r\n"));
  EXPECT_NE(page.find("at step 20 of 100"), std::string::npos);
}

TEST_F(LivePage, StreamsUpdatesAndEndEvent) {
  const RawSocket subscriber = send_request(*live_, "/events");
  const std::string first = received_until(subscriber, "step 10 of 100");
  EXPECT_NE(first.find("text/event-stream"), std::string::npos);
  EXPECT_NE(first.find("step 10 of 100"), std::string::npos);
  append(metrics_line(20));
  EXPECT_NE(received_until(subscriber, "step 20 of 100").find("step 20 of 100"), std::string::npos);
  append("{\"type\":\"summary\",\"stop_reason\":\"finished\"}\n");
  live_.reset();
  const std::string last = received(subscriber);
  EXPECT_NE(last.find("\"running\":false"), std::string::npos);
  EXPECT_TRUE(last.ends_with("event: end\ndata: \n\n"));
}

TEST_F(LivePage, StreamsUpdatesRenderedForAnotherClient) {
  const RawSocket subscriber = send_request(*live_, "/events");
  received_until(subscriber, "step 10 of 100");
  append(metrics_line(20));
  for (int tries = 0; tries < 20; ++tries) received(send_request(*live_, "/"));
  EXPECT_NE(received_until(subscriber, "step 20 of 100").find("step 20 of 100"), std::string::npos);
}

TEST_F(LivePage, RejectsNonLocalHostHeader) {
  for (const char* host : {"evil.example", "127.evil.example", "192.168.0.1:80"})
    EXPECT_NE(received(send_request(*live_, "/", host)).find("403"), std::string::npos) << host;
  for (const char* host : {"localhost:8080", "127.0.0.1", "[::1]:80"})
    EXPECT_NE(received(send_request(*live_, "/", host)).find("200 OK"), std::string::npos) << host;
}

TEST_F(LivePage, RequiresTokenOnPublicAddress) {
  const LiveReport open("0.0.0.0:0", {directory_.path().string()});
  const std::string token = open.url().substr(open.url().find('?'));
  const int port = std::stoi(open.url().substr(open.url().rfind(':') + 1));
  const auto answer = [&](const std::string& path) {
    const RawSocket socket(port);
    socket.send("GET " + path + " HTTP/1.1\r\n\r\n");
    return received(socket);
  };
  EXPECT_NE(answer("/").find("401"), std::string::npos);
  EXPECT_NE(answer("/metrics?token=").find("401"), std::string::npos);
  EXPECT_NE(answer("/" + token).find("200 OK"), std::string::npos);
  EXPECT_NE(answer("/health").find("200 OK"), std::string::npos);
}

TEST_F(LivePage, IsNotBlockedByIdleClients) {
  std::vector<RawSocket> idle;
  for (int k = 0; k < 100; ++k) {
    idle.push_back(send_request(*live_, "/events"));
    idle.emplace_back(port_of(*live_));
  }
  for (int step = 20; step < 60; step += 10) append(metrics_line(step));
  EXPECT_NE(received(send_request(*live_, "/health")).find("ok"), std::string::npos);
  const auto begin = std::chrono::steady_clock::now();
  live_.reset();
  EXPECT_LT(std::chrono::steady_clock::now() - begin, std::chrono::seconds(5));
}

TEST_F(LivePage, SurvivesMalformedRequests) {
  for (const std::string& text :
       {std::string("\r\n\r\n"), std::string("POST / HTTP/1.1\r\n\r\n"), std::string(100000, 'x')}) {
    const RawSocket socket(port_of(*live_));
    socket.send(text);
    received(socket, 1);
  }
  EXPECT_NE(received(send_request(*live_, "/health")).find("ok"), std::string::npos);
}

TEST_F(LivePage, AcceptsTokenAsHeaderOrAmongParameters) {
  const LiveReport open("127.1:0", {directory_.path().string()});
  const std::string token = open.url().substr(open.url().find('=') + 1);
  const auto status = [&](const std::string& request) { return response_to(open, request).substr(9, 3); };
  EXPECT_EQ(status("GET / HTTP/1.1\r\nauthorization:  Bearer " + token + " \r\n\r\n"), "200");
  EXPECT_EQ(status("GET /?a&token=" + token + "&b=c HTTP/1.1\r\n\r\n"), "200");
  EXPECT_EQ(status("GET /?token=" + token + "0 HTTP/1.1\r\n\r\n"), "401");
}

TEST_F(LivePage, AnswersHeadWithoutBody) {
  for (const std::string path : {"/", "/health", "/events"}) {
    const std::string response = response_to(*live_, "HEAD " + path + " HTTP/1.1\r\n\r\n");
    EXPECT_TRUE(response.starts_with("HTTP/1.1 200") && response.ends_with("\r\n\r\n")) << response;
  }
}

TEST_F(LivePage, IgnoresRanges) {
  const std::string whole = response_to(*live_, "GET /health HTTP/1.1\r\n\r\n");
  ASSERT_TRUE(whole.ends_with("\r\n\r\nok\n"));
  for (const std::string range : {"0-99", "50-99", "-99", "0-1,0-99"})
    EXPECT_EQ(response_to(*live_, "GET /health HTTP/1.1\r\nRange: bytes=" + range + "\r\n\r\n"), whole);
}

TEST_F(LivePage, RejectsOversizedRequestBeforeItEnds) {
  for (const char* part : {"x", "X: y\r\n"}) {
    std::string request = "GET /health HTTP/1.1\r\n";
    while (request.size() < 40000) request += part;
    EXPECT_TRUE(response_to(*live_, request).starts_with("HTTP/1.1 431")) << part;
  }
}

TEST_F(LivePage, DisconnectsClientThatNeverFinishesItsRequest) {
  const RawSocket slow(port_of(*live_));
  slow.send("GET / HTTP/1.1\r\n");
  for (int k = 0; k < 60 && !slow.closes_in(0.5); ++k) slow.send("X: y\r\n");
  EXPECT_TRUE(slow.closes_in(0));
}

TEST_F(LivePage, ServesOwnerDuringAFloodOfIdleConnections) {
  allow_many_descriptors();
  const RawSocket subscriber = send_request(*live_, "/events");
  received_until(subscriber, "step 10 of 100");
  std::vector<RawSocket> idle;
  for (int k = 0; k < 600; ++k) idle.emplace_back(port_of(*live_));
  EXPECT_TRUE(received(send_request(*live_, "/")).starts_with("HTTP/1.1 200"));
  EXPECT_TRUE(idle[400].closes_in(0));
  append(metrics_line(20));
  EXPECT_NE(received_until(subscriber, "step 20 of 100").find("step 20 of 100"), std::string::npos);
}

TEST_F(LivePage, RejectsUnavailableAddress) {
  const std::string taken = std::to_string(port_of(*live_));
  EXPECT_THROW(LiveReport(taken, {directory_.path().string()}), RuntimeError);
  for (const char* address : {"99999", "nowhere:80", "localhost", ""})
    EXPECT_THROW(LiveReport(address, {directory_.path().string()}), RuntimeError) << address;
}

}  // namespace
}  // namespace tacit::live_test
