#include "report/live.h"

#include <fmt/format.h>
#include <httplib.h>
#include <openssl/crypto.h>
#include <sys/resource.h>
#include <unistd.h>

#include <algorithm>
#include <asio/ip/address.hpp>
#include <chrono>
#include <condition_variable>
#include <map>
#include <mutex>
#include <nlohmann/json.hpp>
#include <thread>
#include <utility>

#include "base/error.h"
#include "base/system.h"
#include "base/text.h"
#include "report/page.h"
#include "report/prometheus.h"
#include "report/report.h"
#include "report/run_log.h"

namespace tacit {
namespace {

using namespace std::chrono_literals;

constexpr auto poll_interval = 500ms, shutdown_timeout = 2000ms;
constexpr int render_backoff = 20;            // rendering uses at most a twentieth of a core
constexpr std::size_t max_connections = 256;  // each occupies a thread

HostPort parse_listen_address(const std::string& text) {
  const bool port_only = text.find_first_not_of("0123456789") == std::string::npos;
  HostPort address = parse_host_port("serve", port_only ? "127.0.0.1:" + text : text, 0);
  if (!address.port) fail("serve: a port is required, as in 8080 or {}:8080", text);
  if (address.host == "localhost") address.host = "127.0.0.1";
  return address;
}

bool is_loopback_host(const std::string& host) {
  std::error_code error;
  const auto address = asio::ip::make_address(host, error);
  return host == "localhost" || (!error && address.is_loopback());
}

// Strips the port and IPv6 brackets from a Host header.
std::string host_of_header(const std::string& header) {
  return header.starts_with('[') ? header.substr(1, header.find(']') - 1)
                                 : header.substr(0, header.find(':'));
}

std::string host_for_url(const std::string& address) {
  if (address == "0.0.0.0" || address == "::") return host_name();
  return address.find(':') == std::string::npos ? address : "[" + address + "]";
}

bool equal_in_constant_time(std::string_view a, std::string_view b) {
  return a.size() == b.size() && CRYPTO_memcmp(a.data(), b.data(), a.size()) == 0;
}

// Uses a content provider because httplib would compress a plain body, which takes CPU time from training.
void respond(httplib::Response& response, int status, const std::string& text,
             const char* type = "text/plain; charset=utf-8") {
  response.status = status;
  if (text.empty()) return;
  response.set_content_provider(text.size(), type,
                                [text](std::size_t offset, std::size_t size, httplib::DataSink& sink) {
                                  return sink.write(text.data() + offset, size);
                                });
}

}  // namespace

// The routes and the cached report. Handlers run concurrently.
class LiveReport::Server {
 public:
  Server(std::vector<std::string> paths, std::function<Report()> render, std::string access_token)
      : token(std::move(access_token)), paths_(std::move(paths)), render_(std::move(render)) {
    http.new_task_queue = [] { return new httplib::ThreadPool(max_connections); };
    http.set_keep_alive_max_count(1);
    // The default, SO_REUSEPORT, would share a port that is in use.
    http.set_socket_options([](int socket) {
      const int on = 1;
      setsockopt(socket, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    });
    http.set_default_headers({{"Cache-Control", "no-store"},
                              {"X-Content-Type-Options", "nosniff"},
                              {"Referrer-Policy", "no-referrer"}});
    http.set_pre_routing_handler([this](const httplib::Request& request, httplib::Response& response) {
      handle(request, response);  // before httplib reads a request body
      return httplib::Server::HandlerResponse::Handled;
    });
  }

  // Ends all event streams with the final report and stops accepting connections.
  void close() {
    std::unique_lock lock(mutex_);
    next_render_ = {};
    closing_ = true;
    changed_.notify_all();
    changed_.wait_for(lock, shutdown_timeout / 2, [this] { return streams_ == 0; });
    http.stop();
  }

  httplib::Server http;
  const std::string token;  // empty on loopback

 private:
  // Without a token, checking the Host header prevents DNS rebinding.
  [[nodiscard]] bool is_authorized(const httplib::Request& request) const {
    const std::string host = request.get_header_value("Host");
    if (token.empty()) return host.empty() || is_loopback_host(host_of_header(host));
    return equal_in_constant_time(request.get_param_value("token"), token) ||
           equal_in_constant_time(request.get_header_value("Authorization"), "Bearer " + token);
  }

  void handle(const httplib::Request& request, httplib::Response& response) {
    if (request.method != "GET" && request.method != "HEAD")
      return respond(response, 405, "use GET or HEAD\n");
    if (request.path == "/health") return respond(response, 200, "ok\n");
    if (!is_authorized(request)) {
      return token.empty() ? respond(response, 403, "this page is served only as http://localhost\n")
                           : respond(response, 401, "use the full URL that tacit printed, with ?token=...\n");
    }
    if (request.path == "/events") {
      return response.set_content_provider(
          "text/event-stream", [this](std::size_t, httplib::DataSink& sink) { return stream_events(sink); });
    }
    const std::lock_guard lock(mutex_);
    if (request.path == "/metrics")
      return respond(response, 200, prometheus_text(read_runs()), "text/plain; version=0.0.4; charset=utf-8");
    if (request.path != "/") return respond(response, 404, "the paths are /, /metrics and /health\n");
    refresh();
    respond(response, 200, html_page(report_.title, report_.body, PageMode::live),
            "text/html; charset=utf-8");
  }

  // Sends a server-sent event whenever the report changes. A slow client skips to the latest report.
  bool stream_events(httplib::DataSink& sink) {
    std::unique_lock lock(mutex_);
    ++streams_;
    long sent_version = 0;
    for (bool open = true; open;) {
      refresh();
      std::string events = std::exchange(sent_version, version_) != version_ ? event_ : "";
      if (closing_) events += "event: end\ndata: \n\n";
      open = !closing_;
      lock.unlock();
      open = (events.empty() ? sink.is_writable() : sink.write(events.data(), events.size())) && open;
      lock.lock();
      if (open) changed_.wait_for(lock, poll_interval, [this] { return closing_; });
    }
    --streams_;
    changed_.notify_all();
    return false;  // closes the connection
  }

  // Reads new log records and returns the runs that have started.
  std::vector<const RunLog*> read_runs() {
    try {
      for (const auto& directory : find_run_directories(paths_)) {
        if (readers_.try_emplace(directory, directory).first->second.read_new_records()) stale_ = true;
      }
    } catch (const std::exception&) {  // a run was removed meanwhile; keep what was read
    }
    std::vector<const RunLog*> runs;
    for (const auto& [directory, reader] : readers_) {
      if (!reader.log().backend.empty()) runs.push_back(&reader.log());
    }
    sort_by_start(runs);
    return runs;
  }

  // Renders the report again if the logs have grown and the CPU budget allows it.
  void refresh() {
    const auto start = std::chrono::steady_clock::now();
    if (start < next_render_) return;
    const auto runs = read_runs();
    if (std::exchange(stale_, false) || render_) {
      if (render_) report_ = render_();
      if (!runs.empty()) report_ = make_report(runs);
      const bool running = runs.empty() || std::ranges::any_of(runs, [](const RunLog* run) {
                             return run->stop_reason.empty();
                           });
      event_ = fmt::format("event: page\ndata: {{\"running\":{},\"body\":{}}}\n\n", running,
                           script_literal(report_.body));
      ++version_;
    }
    const auto now = std::chrono::steady_clock::now();
    next_render_ = now + (render_ ? 1s : render_backoff * (now - start));
  }

  const std::vector<std::string> paths_;
  const std::function<Report()> render_;  // may be empty
  std::mutex mutex_;                      // guards all members below
  std::condition_variable changed_;
  std::map<std::filesystem::path, RunLogReader> readers_;
  Report report_{"tacit",
                 "<header><h1>No data yet</h1><p class=\"lead\">The run has not started.</p></header>\n"};
  std::string event_;  // report_ as a server-sent event
  long version_ = 0;
  int streams_ = 0;
  bool stale_ = true, closing_ = false;
  std::chrono::steady_clock::time_point next_render_;
};

LiveReport::LiveReport(const std::string& address, std::vector<std::string> paths) {
  listen(address, std::move(paths), {});
}

LiveReport::LiveReport(const std::string& address, std::function<Report()> render) {
  listen(address, {}, std::move(render));
}

void LiveReport::listen(const std::string& address, std::vector<std::string> paths,
                        std::function<Report()> render) {
  const auto [host, requested_port] = parse_listen_address(address);
  server_ = std::make_shared<Server>(std::move(paths), std::move(render),
                                     is_loopback_host(host) ? "" : random_hex(16));
  httplib::Server& http = server_->http;
  int port = *requested_port;
  if (port == 0) {
    port = http.bind_to_any_port(host);
  } else if (!http.bind_to_port(host, port)) {
    port = -1;
  }
  if (port < 0) {
    fail("serve: cannot listen on port {} of {}; use an address of this machine and a free port, or port 0",
         *requested_port, host);
  }
  const std::string& token = server_->token;
  url_ = fmt::format("http://{}:{}/{}{}", host_for_url(host), port, token.empty() ? "" : "?token=", token);
  std::packaged_task<void()> serve([server = server_] {
    // Yield the CPU to training. The pool's threads inherit the priority.
    setpriority(PRIO_PROCESS, 0, 10);
    server->http.listen_after_bind();
  });
  stopped_ = serve.get_future();
  std::thread(std::move(serve)).detach();
  while (!http.is_running() && stopped_.wait_for(1ms) != std::future_status::ready) {  // or stop() is lost
  }
}

LiveReport::~LiveReport() {
  server_->close();
  stopped_.wait_for(shutdown_timeout / 2);
}

}  // namespace tacit
