#include "world/tcp/rendezvous.h"

#include <unistd.h>

#include <algorithm>
#include <cmath>
#include <condition_variable>
#include <cstdio>
#include <future>
#include <mutex>
#include <thread>

#include "base/error.h"
#include "base/system.h"
#include "world/interface.h"

namespace tacit::tcp {
namespace {

constexpr int next_ports = 8;  // ports to try if a launcher occupies the first
constexpr std::size_t most_half_open = 4096;
constexpr double look_s = 1, least_call_s = 0.2, every_s = 1;

}  // namespace

double pause_s(int calls, int rank) {
  const double spread = std::fmod(0.618 * (rank + 1), 1);
  return std::min(0.5, 0.02 * std::pow(1.5, calls)) * (0.75 + 0.5 * spread);
}

Rendezvous::Rendezvous(const JobSettings& settings, const Secret& secret, Loop& loop, Membership& members,
                       AcceptPolicy& policy)
    : settings_(settings),
      secret_(secret),
      tls_(settings.tls.empty() ? nullptr : std::make_unique<Tls>(settings.tls)),
      loop_(loop),
      members_(members),
      policy_(policy),
      me_{host_name(), "", "", getpid(), std::stoull(random_hex(sizeof Member::incarnation), nullptr, 16)},
      dialer_(loop, secret, tls_.get()) {}

Rendezvous::~Rendezvous() {
  keeper_ = {};
  if (!by_file() || place_.port == 0) return;
  const auto there = read_place(settings_.rendezvous);  // a later job may have overwritten it
  if (there && *there == place_) std::remove(settings_.rendezvous.c_str());
}

std::unique_ptr<Port> Rendezvous::port_at(const std::string& address, int first, int count) {
  PortRules rules{secret_, tls_.get()};
  const std::size_t at_once = settings_.identity.size * static_cast<std::size_t>(settings_.streams);
  rules.half_open = std::clamp(2 * at_once, rules.half_open, most_half_open);
  auto port = std::make_unique<Port>(loop_, rules, policy_);
  port->open(address, first, count);
  return port;
}

void Rendezvous::listen(const std::string& master, int first, int count) {
  // Without a master, the rendezvous file publishes the address. Accept other hosts only if a secret is set.
  const Interface interface = master.empty() && secret_.given
                                  ? choose_outward(settings_.interface, settings_.environment)
                                  : choose_interface(settings_.interface, master, settings_.environment);
  if (!interface.loopback && !secret_.given) {
    fail(
        "rank {} would listen on {} ({}), which other machines can reach, but no secret is set to authenticate peers; start with `tacit launch -H`, which generates one, or create one: {}. With torchrun, export that variable on every host before starting it. With Ray, pass a secret to the workers: ray.init(runtime_env={{\"env_vars\": {{\"TACIT_SECRET\": secrets.token_hex(32)}}}})",
        identity_.rank, interface.address, interface.name, how_to_make_a_secret);
  }
  me_.address = interface.address;
  me_.interface = interface.name;
  loop_.run([&] {
    port_ = port_at(me_.address, first, count);
    place_ = {me_.address, port_->number()};
  });
  members_.introduce(identity_.rank, me_, place_.port);
}

void Rendezvous::open() {
  const int first = settings_.any_port ? 0 : identity_.port + (identity_.port_taken ? 1 : 0);
  if (!port_) listen(identity_.master, first, identity_.port_taken && !settings_.any_port ? next_ports : 1);
  if (by_file()) write_place(settings_.rendezvous, place_);
  master_ = place_;
}

std::vector<Place> Rendezvous::places() const {
  std::vector<Place> places;
  if (by_file()) {
    if (const auto place = read_place(settings_.rendezvous)) places.push_back(*place);
    return places;
  }
  for (const std::string& address : ways_to(identity_.master, {me_.interface, me_.address})) {
    for (int k = 1; identity_.port_taken && k <= next_ports; ++k)
      places.push_back({address, identity_.port + k});
    if (!identity_.port_taken) places.push_back({address, identity_.port});
  }
  return places;
}

Called Rendezvous::call_once(const Target& target, Purpose purpose) {
  const auto promise = std::make_shared<std::promise<Called>>();
  loop_.run([&] {
    Hello mine = policy_.hello();
    mine.purpose = purpose;
    dialer_.call(target, mine, [promise](Called result) { promise->set_value(std::move(result)); });
  });
  return promise->get_future().get();
}

Called Rendezvous::call_master() {
  if (!by_file()) listen(identity_.master, 0, 1);
  // the peer must be rank 0, so a rejection is final
  const bool certain = !by_file() && !identity_.port_taken;
  const double until_s = seconds_now() + settings_.start_s;
  std::string last = "no address was available";
  bool refused = false;  // a rejection is more informative than a closed port
  for (int round = 0;; ++round) {
    for (const Place& place : places()) {
      const double left_s = until_s - seconds_now();
      if (left_s < least_call_s && round > 0) break;
      const Target target{place.address, place.port, 0, std::min(left_s, certain ? 5.0 : 2.0)};
      Called called = call_once(target, Purpose::control);
      if (called.stream) {
        master_ = place;
        if (!port_) listen(called.address, 0, 1);
        return called;
      }
      if (called.final || !refused) last = called.why;
      refused = refused || called.final;
      if (called.final && certain) fail("rank {}: cannot connect to rank 0 at {}", identity_.rank, last);
    }
    const double pause = pause_s(round, identity_.rank);
    if (until_s - seconds_now() <= pause) break;
    look_again();
    std::this_thread::sleep_for(duration_of(pause));
  }
  const std::string where = by_file() ? fmt::format("at the address in '{}'", settings_.rendezvous)
                            : identity_.port_taken
                                ? fmt::format("at {}, on any of the {} ports after {}", identity_.master,
                                              next_ports, identity_.port)
                                : fmt::format("at {}, port {}", identity_.master, identity_.port);
  fail<ErrorKind::timeout>(
      "rank {} (host {}) could not reach rank 0 within {:.3g} s {}; last attempt: {}. Check that rank 0 is running, that the address is correct, and that no firewall blocks this host",
      identity_.rank, me_.host, settings_.start_s, where, last);
}

bool Rendezvous::finds_others(double seconds) {
  centre_ = look(seconds);
  return centre_.port > 0;
}

void Rendezvous::look_again() {
  if (settings_.least > 0 && look(0).port > 0)
    throw LeftBehind(left_behind + ": the job was already running when it started");
}

// Returns the coordinator's address. The port is 0 if no job was found or the job is still starting.
Place Rendezvous::look(double seconds) {
  const double until_s = seconds_now() + seconds;
  const bool is_called = identity_.rank == 0 && !by_file();
  if (is_called && (port_ || !identity_.port_taken)) {
    try {
      if (!port_) listen(identity_.master, identity_.port, 1);
      return await_callers(seconds);
    } catch (const Error&) {  // the port is in use, so probe its owner
    }
  }
  try {
    if (!identity_.master.empty())
      me_.address = choose_interface(settings_.interface, identity_.master, settings_.environment).address;
  } catch (const Error&) {  // the rendezvous reports this error later
    return {};
  }
  for (int round = 0;; ++round) {
    const std::vector<Place> all = places();
    for (const Place& place : all) {
      const Called called = call_once({place.address, place.port, -1, look_s}, Purpose::look);
      if (!called.stream) continue;
      master_ = place;
      if (called.hello.centre.port > 0 || called.hello.purpose == Purpose::control)
        return called.hello.centre;
    }
    const double pause = pause_s(round, identity_.rank);
    const bool is_late = seconds_now() + pause > until_s;
    if (is_called && identity_.port_taken && (is_late || identity_.local_size == 1)) {
      open();  // no other rank on this host listens at the master address
      return await_callers(2 * every_s);
    }
    // The file may be missing briefly after a deposed coordinator has removed it.
    if ((all.empty() && !settings_.joins) || is_late) return {};
    std::this_thread::sleep_for(duration_of(pause));
  }
}

// On rank 0, waits for connections from a running job or from the ranks that start with it.
Place Rendezvous::await_callers(double seconds) {
  master_ = place_;
  loop_.run([this] { looks_ = true; });
  members_.wait([this] { return told_.port > 0 || std::ssize(callers_) == identity_.size - 1; }, seconds);
  Place found;
  members_.change([&] { found = std::exchange(told_, {}); });
  loop_.run(
      [&] { looks_ = found.port > 0; });  // until it has joined, clients must not assume that the job is starting
  return found;
}

void Rendezvous::heard(const Hello& caller) {
  members_.change([&] {
    callers_.insert(caller.rank);
    if (caller.centre.port > 0) told_ = caller.centre;
  });
}

// Retries the lookup, since the reported coordinator may be out of date.
Called Rendezvous::call_centre() {
  const double patience_s = std::min(5.0, settings_.start_s), until_s = seconds_now() + patience_s;
  std::string last = "no rank reported the coordinator's address";
  for (int round = 0; round == 0 || seconds_now() < until_s; ++round) {
    if (centre_.port == 0 && !finds_others(until_s - seconds_now())) continue;
    Called called = call_once({centre_.address, centre_.port, -1, 2}, Purpose::join);
    if (called.stream) {
      if (!port_) listen(called.address, 0, 1);
      return called;
    }
    last = called.why;
    centre_.port = 0;
    std::this_thread::sleep_for(duration_of(pause_s(round, identity_.rank)));
  }
  fail<ErrorKind::timeout>("rank {} (host {}) could not reach the running job within {:.3g} s; last attempt: {}",
       identity_.rank, me_.host, patience_s, last);
}

// Restarted ranks probe the original address of rank 0, so a member on that host listens there, or the
// rendezvous file is kept current. If a restarted rank 0 listens there itself, the coordinator connects to
// it.
void Rendezvous::keep_door(const std::function<int()>& centre) {
  leads_ = centre() == identity_.rank;
  if (by_file() && !keeper_.joinable())
    keeper_ = std::jthread([this](const std::stop_token& stop) { keep_file(stop); });
  const bool centre_is_there =
      centre() == 0 && members_.port(0) == master_.port;  // rank 0 may have rejoined on another port
  const bool is_lost = !by_file() && !centre_is_there && place_ != master_;
  try {
    if (is_lost && !door_ && place_.address == master_.address)
      door_ = port_at(master_.address, master_.port, 1);
  } catch (const Error&) {  // the port is in use
  }
  if (is_lost && !door_ && leads_) {
    Hello mine = policy_.hello();
    mine.purpose = Purpose::look;
    dialer_.call({master_.address, master_.port, -1, look_s}, mine, [](const Called&) {});
  }
  keeping_ = loop_.after(every_s, [this, centre] { keep_door(centre); });
}

// Rewrites the file if a partitioned rank has published itself as the coordinator.
void Rendezvous::keep_file(const std::stop_token& stop) {
  std::mutex mutex;
  std::condition_variable_any pause;
  std::unique_lock lock(mutex);
  while (!stop.stop_requested()) {
    try {
      if (leads_ && read_place(settings_.rendezvous) != place_) write_place(settings_.rendezvous, place_);
    } catch (const Error&) {  // the disk may be temporarily full
    }
    pause.wait_for(lock, stop, duration_of(every_s), [] { return false; });
  }
}

}  // namespace tacit::tcp
