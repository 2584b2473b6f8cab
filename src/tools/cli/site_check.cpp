#include "cli/site_check.h"

#include <array>
#include <limits>
#include <thread>

#include "backends/process_backend.h"
#include "backends/tcp/sites.h"
#include "base/system.h"
#include "cli/flags.h"
#include "cli/output.h"
#include "report/site_status.h"

namespace tacit::cli {
namespace {

constexpr double report_delay_s = 2.5;  // until a site's report has reached all others
constexpr double dial_delay_s = 3.5;    // until an attempt to dial has timed out

void sleep_for(double seconds) {
  std::this_thread::sleep_for(to_duration(seconds));
}

// Measures links with messages that are answered at once. Each message says whether it is the last.
class LinkMeter {
 public:
  LinkMeter(Engine& engine, int peer, long first_tag) : engine_(engine), peer_{peer}, tag_(first_tag) {}

  Json measure() {
    constexpr int pings = 5;
    constexpr double enough_s = 1;
    double round_trip_s = std::numeric_limits<double>::infinity(), seconds = 0;
    for (int k = 0; k < pings; ++k) round_trip_s = std::min(round_trip_s, time_message(1, false));
    std::size_t bytes = 1 << 13;
    while (seconds < enough_s + round_trip_s && bytes < max_bytes) seconds = time_message(bytes *= 2, false);
    time_message(1, true);
    const double transfer_s = std::max(seconds - round_trip_s, seconds / 2);
    return {{"round_trip_ms", 1e3 * round_trip_s},
            {"mbit_per_s", 8e-6 * static_cast<double>(bytes) / transfer_s}};
  }

  void answer() {
    for (bool is_last = false; !is_last;) {
      is_last = receive();
      send(1, false);
    }
  }

 private:
  static constexpr std::size_t max_bytes = std::size_t{1} << 28;

  double time_message(std::size_t bytes, bool is_last) {
    payload_.resize(std::max(bytes, payload_.size()));
    const double begin_s = monotonic_seconds();
    send(bytes, is_last);
    receive();
    return monotonic_seconds() - begin_s;
  }
  void send(std::size_t bytes, bool is_last) {
    const std::array scalars = {is_last ? 1.0 : 0.0};
    engine_
        .exchange(
            {Channel::user, ++tag_, {{}, std::span(payload_).first(bytes), scalars}, peer_, {}, max_bytes})
        .finish();
  }
  bool receive() {
    const std::array scalars = {0.0};
    Request request = engine_.exchange({Channel::user, ++tag_, {{}, {}, scalars}, {}, peer_, max_bytes});
    const bool is_last = request.wait_for_all().front().scalars.front() != 0;
    request.release();
    return is_last;
  }

  Engine& engine_;
  const std::array<int, 1> peer_;
  long tag_;
  std::vector<std::byte> payload_{1};
};

// One generation of the job. It ends once all sites are members and have measured their links.
class SiteCheck final : public NodeProgram {
 public:
  SiteCheck(Backend& backend, Engine& engine, const SiteCheckFlags& flags, Json& status)
      : backend_(backend), engine_(engine), flags_(flags), status_(status) {}

  bool advance() override {
    engine_.begin_compute();
    status_ = Json::parse(backend_.exchange_status("{}"));
    if (engine_.size() < flags_.sites) return await_sites();
    sleep_for(dial_delay_s + report_delay_s);
    status_ = shared_status("{}");
    const Json report = {{"revision", 1}, {"links", measure_links()}};
    backend_.exchange_status(report.dump());
    backend_.broadcast("");
    sleep_for(report_delay_s);
    status_ = shared_status(report.dump());
    return false;
  }

 private:
  bool await_sites() {
    sleep_for(0.1);
    if (engine_.now() < flags_.timeout_s) return true;
    const auto rejected = status_.at("rejected").get<std::string>();
    fail(
        "only {} of {} sites have connected within {:.0f} s{}{}. This site listens on {}; see the output of "
        "the missing ones",
        engine_.size(), flags_.sites, flags_.timeout_s,
        rejected.empty() ? "" : "; rejected connections: ", rejected,
        status_.at("listener").get<std::string>());
  }

  // Returns the first site's status, so that all sites make the same decisions.
  Json shared_status(const std::string& report) {
    return Json::parse(backend_.broadcast(backend_.exchange_status(report)));
  }

  [[nodiscard]] const Json& site(int rank) const {
    const int member = backend_.members()[static_cast<std::size_t>(rank)];
    return *std::ranges::find_if(status_.at("sites"),
                                 [&](const Json& one) { return one.at("rank") == member; });
  }

  // Measures one link at a time, in each direction.
  Json measure_links() {
    Json links = Json::object();
    for (int pair = 0; pair < engine_.size() * engine_.size(); ++pair) {
      const int from = pair / engine_.size(), to = pair % engine_.size();
      if (from == to) continue;
      const long tag = 1000L * pair;
      if (engine_.rank() == from)
        links[site(to).at("name").get<std::string>()] = LinkMeter(engine_, to, tag).measure();
      if (engine_.rank() == to) LinkMeter(engine_, from, tag).answer();
      backend_.broadcast("");
    }
    return links;
  }

  Backend& backend_;
  Engine& engine_;
  const SiteCheckFlags& flags_;
  Json& status_;
};

std::unique_ptr<Backend> connect(const SiteCheckFlags& flags) {
  constexpr double never_s = 1e6;
  const Spec spec{"site",
                  {{"join", flags.join},
                   {"name", flags.name},
                   {"advertise", flags.advertise},
                   {"port", std::int64_t{flags.port}},
                   {"timeout_s", never_s}}};
  for (const double until_s = monotonic_seconds() + flags.timeout_s;; sleep_for(0.25)) {
    try {
      Args args(spec);
      std::unique_ptr<Backend> backend = tcp::make_backend(tcp::parse_site_settings(args));
      backend->rendezvous({{"program", "tacit doctor"}});
      backend->set_elastic(true);
      return backend;
    } catch (const Error& error) {
      if (error.kind() != ErrorKind::timeout && error.kind() != ErrorKind::peer_lost) throw;
      if (monotonic_seconds() < until_s) continue;
      fail(
          "{}: {}. Check that `tacit doctor --sites` is running there without --join, and that its firewall "
          "allows inbound TCP to "
          "that port. If it cannot, start the job on another site, or forward a port of any server to it "
          "with `ssh -R`",
          host_name(), error.what());
    }
  }
}

std::string describe_route(const Json& from, const Json& to) {
  if (const std::string via = forwarder_between(from, to); !via.empty()) return "via " + via;
  return cannot_dial(from, to) ? "reverse" : "direct";
}

// Returns false if a link could not be measured.
bool add_link_rows(const Json& from, const Json& to, Table& table) {
  const auto source = from.at("name").get<std::string>(), target = to.at("name").get<std::string>();
  const Json link =
      from.value("report", Json::object()).value("links", Json::object()).value(target, Json::object());
  table.rows.push_back({source, target, describe_route(from, to),
                        format_cell(link.value("round_trip_ms", unknown), 3),
                        format_cell(link.value("mbit_per_s", unknown), 3)});
  return !link.empty();
}

}  // namespace

void add_site_check_flags(CLI::App& app, SiteCheckFlags& flags) {
  CLI::Option* const sites =
      app.add_option("--sites", flags.sites,
                     "Test and measure the links between this many hosts; run it on all of them")
          ->check(at_least(2));
  app.add_option("--join", flags.join, "HOST[:PORT] of the first site; omit it there")->envname("TACIT_JOIN");
  app.add_option("--name", flags.name, "Name of this site (default: the host name)")->envname("TACIT_SITE");
  app.add_option("--port", flags.port, "Listening port (default: 29600)")->envname("TACIT_PORT");
  app.add_option("--advertise", flags.advertise, "HOST[:PORT] at which other sites reach that port")
      ->envname("TACIT_ADVERTISE");
  app.add_option("--timeout", flags.timeout_s, "Seconds to wait for the other sites")
      ->capture_default_str()
      ->needs(sites);
}

void check_sites(const SiteCheckFlags& flags, bool json) {
  const std::unique_ptr<Backend> backend = connect(flags);
  fmt::print(stderr, "waiting for {} sites, and then measuring their links\n", flags.sites);
  Json status;
  for (bool is_done = false; !is_done;) {
    try {
      backend->run(
          [&](Engine& engine) { return std::make_unique<SiteCheck>(*backend, engine, flags, status); });
      is_done = true;
    } catch (const MembershipChanged& change) {
      fmt::print(stderr, "{}\n", change.what());
    }
  }
  backend->set_elastic(false);
  Table table{{"from", "to", "route", "round trip ms", "Mbit/s"}, {}, 3};
  bool is_connected = true;
  for (const Json& from : status.at("sites")) {
    for (const Json& to : status.at("sites")) {
      if (&from != &to && from.at("is_member") == true && to.at("is_member") == true)
        is_connected = add_link_rows(from, to, table) && is_connected;
    }
  }
  json ? print_json(status) : fmt::print("{}", print(table));
  for (const std::string& problem : json ? std::vector<std::string>() : connection_problems(status))
    fmt::print("\n{}\n", problem);
  std::fflush(stdout);
  if (!is_connected) fail("some sites cannot be connected");
}

}  // namespace tacit::cli
