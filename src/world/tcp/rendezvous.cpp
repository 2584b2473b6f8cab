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

constexpr int next_ports = 8;  // to try where a launcher sits on the first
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
  const auto there = read_place(settings_.rendezvous);  // it may be a later job's by now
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
  // Without a master it is a file that tells where: to other hosts too, if only those with the secret can
  // join.
  const Interface interface = master.empty() && secret_.given
                                  ? choose_outward(settings_.interface, settings_.environment)
                                  : choose_interface(settings_.interface, master, settings_.environment);
  if (!interface.loopback && !secret_.given) {
    fail(
        "rank {} would listen at {} ({}), which other machines can reach, and no secret is set that tells "
        "who may join: start with `tacit launch -H`, which makes one, or make one: {}. "
        "With torchrun, export that variable on every host before starting it. With Ray, pass a secret to "
        "the "
        "workers: ray.init(runtime_env={{\"env_vars\": {{\"TACIT_SECRET\": secrets.token_hex(32)}}}})",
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
  const bool certain = !by_file() && !identity_.port_taken;  // nobody else can be there: a refusal stays one
  const double until_s = seconds_now() + settings_.start_s;
  std::string last = "nothing was there";
  bool refused = false;  // by who may be rank 0: that tells more than ports where nobody is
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
      if (called.final && certain) fail("rank {}: cannot join rank 0 at {}", identity_.rank, last);
    }
    const double pause = pause_s(round, identity_.rank);
    if (until_s - seconds_now() <= pause) break;
    look_again();
    std::this_thread::sleep_for(duration_of(pause));
  }
  const std::string where = by_file() ? fmt::format("where the file '{}' says", settings_.rendezvous)
                            : identity_.port_taken
                                ? fmt::format("at {}, on one of the {} ports behind {}", identity_.master,
                                              next_ports, identity_.port)
                                : fmt::format("at {}, port {}", identity_.master, identity_.port);
  fail<ErrorKind::timeout>(
      "rank {} (host {}) did not find rank 0 in {:.3g} s {}; the last call: {}. Is it running, is this where "
      "it listens, and does a firewall let this host through?",
      identity_.rank, me_.host, settings_.start_s, where, last);
}

bool Rendezvous::finds_others(double seconds) {
  centre_ = look(seconds);
  return centre_.port > 0;
}

void Rendezvous::look_again() {
  if (settings_.least > 0 && look(0).port > 0)
    throw LeftBehind(left_behind + ": they were at work when it began");
}

// Where their centre is; no port where nobody has been found, or all are about to meet.
Place Rendezvous::look(double seconds) {
  const double until_s = seconds_now() + seconds;
  const bool is_called = identity_.rank == 0 && !by_file();
  if (is_called && (port_ || !identity_.port_taken)) {
    try {
      if (!port_) listen(identity_.master, identity_.port, 1);
      return await_callers(seconds);
    } catch (const Error&) {  // who listens there will say more
    }
  }
  try {
    if (!identity_.master.empty())
      me_.address = choose_interface(settings_.interface, identity_.master, settings_.environment).address;
  } catch (const Error&) {  // as it will be told where they are to meet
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
      open();  // nobody keeps the door on this host
      return await_callers(2 * every_s);
    }
    // The file may be missing for a moment: who took itself for the centre has taken it away.
    if ((all.empty() && !settings_.joins) || is_late) return {};
    std::this_thread::sleep_for(duration_of(pause));
  }
}

// Rank 0 is called by others who are at work, and by those who start with it.
Place Rendezvous::await_callers(double seconds) {
  master_ = place_;
  loop_.run([this] { looks_ = true; });
  members_.wait([this] { return told_.port > 0 || std::ssize(callers_) == identity_.size - 1; }, seconds);
  Place found;
  members_.change([&] { found = std::exchange(told_, {}); });
  loop_.run(
      [&] { looks_ = found.port > 0; });  // until it has joined, callers must not think that all begin here
  return found;
}

void Rendezvous::heard(const Hello& caller) {
  members_.change([&] {
    callers_.insert(caller.rank);
    if (caller.centre.port > 0) told_ = caller.centre;
  });
}

// It may be another one by now than who tells it knows.
Called Rendezvous::call_centre() {
  const double patience_s = std::min(5.0, settings_.start_s), until_s = seconds_now() + patience_s;
  std::string last = "nobody said where they are";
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
  fail<ErrorKind::timeout>("rank {} (host {}) did not find the others, who are at work, in {:.3g} s; the last call: {}",
       identity_.rank, me_.host, patience_s, last);
}

// They are looked for where rank 0 was at first. So one of them listens there, if that is this host, or the
// file says where. Rank 0 itself, which listens there again, is called.
void Rendezvous::keep_door(const std::function<int()>& centre) {
  leads_ = centre() == identity_.rank;
  if (by_file() && !keeper_.joinable())
    keeper_ = std::jthread([this](const std::stop_token& stop) { keep_file(stop); });
  const bool centre_is_there =
      centre() == 0 && members_.port(0) == master_.port;  // rank 0 may be back elsewhere
  const bool is_lost = !by_file() && !centre_is_there && place_ != master_;
  try {
    if (is_lost && !door_ && place_.address == master_.address)
      door_ = port_at(master_.address, master_.port, 1);
  } catch (const Error&) {  // somebody is there
  }
  if (is_lost && !door_ && leads_) {
    Hello mine = policy_.hello();
    mine.purpose = Purpose::look;
    dialer_.call({master_.address, master_.port, -1, look_s}, mine, [](const Called&) {});
  }
  keeping_ = loop_.after(every_s, [this, centre] { keep_door(centre); });
}

// One who was away may have written there that it is the centre.
void Rendezvous::keep_file(const std::stop_token& stop) {
  std::mutex mutex;
  std::condition_variable_any pause;
  std::unique_lock lock(mutex);
  while (!stop.stop_requested()) {
    try {
      if (leads_ && read_place(settings_.rendezvous) != place_) write_place(settings_.rendezvous, place_);
    } catch (const Error&) {  // the disk may be full, for a while
    }
    pause.wait_for(lock, stop, duration_of(every_s), [] { return false; });
  }
}

}  // namespace tacit::tcp
