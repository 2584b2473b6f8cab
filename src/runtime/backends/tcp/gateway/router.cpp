#include "backends/tcp/gateway/router.h"

#include <algorithm>
#include <utility>

#include "backends/tcp/network/messages.h"

namespace tacit::tcp {
namespace {

double to_bytes_per_s(double mbit) {
  return mbit * 1e6 / 8;
}

}  // namespace

void Router::set_roster(std::optional<Roster> roster) {
  roster_ = std::move(roster);
  if (!roster_) {
    forwarder_.close();
    undialable_.clear();
    is_report_claimed_ = false;
    return;
  }
  for (const Machine& machine : roster_->machines) {  // find the closed ports while the ranks start
    if (machine.id != own_id() && &machine != &roster_->machines.front())
      try_to_dial(machine.id, [](auto) {});
  }
}

void Router::serve_rank(std::unique_ptr<Stream> stream) {
  read_header<LocalRequest>(std::move(stream), [this](std::unique_ptr<Stream> client, LocalRequest request) {
    if (!roster_ || request.machine >= std::ssize(roster_->machines)) return;
    if (request.machine == LocalRequest::has_joined) return network_.on_joined();
    if (request.machine == LocalRequest::has_finished) return network_.on_finished();
    if (request.machine == LocalRequest::forbids_restart) return network_.forbid_restart();
    if (request.machine == LocalRequest::get_status) return send_status(std::move(client), std::nullopt);
    if (request.machine == LocalRequest::has_progress)
      return read_header<Progress>(std::move(client), std::bind_front(&Router::send_status, this));
    if (request.machine == LocalRequest::claims_report)
      return send(std::move(client), std::exchange(is_report_claimed_, true) ? "taken" : "granted",
                  [](auto) {});
    if (request.machine < 0) return send(std::move(client), pack(*roster_), [](auto) {});
    const Route route{.origin = own_id(),
                      .target = roster_->machine(request.machine).id,
                      .port = request.port,
                      .source_rank = request.source_rank,
                      .target_rank = request.target_rank};
    forward(std::move(client), route, uplink_of(route.source_rank, route.target_rank));
  });
}

void Router::serve_machine(std::unique_ptr<Stream> stream) {
  read_header<Route>(std::move(stream), [this](std::unique_ptr<Stream> client, Route route) {
    if (route.ticket != 0 && route.target == own_id()) return answer(route.ticket, std::move(client));
    const Machine *const origin = find(route.origin), *const target = find(route.target);
    if (origin != nullptr && target != nullptr && route.target != own_id())
      network_.on_relay(*origin, *target);
    forward(std::move(client), route, {});
  });
}

void Router::send_status(std::unique_ptr<Stream> stream, const std::optional<Progress>& progress) {
  send(std::move(stream), pack(network_.status(progress)), [](auto) {});
}

void Router::splice(std::unique_ptr<Stream> remote, int local_socket, double mbit) {
  forwarder_.splice(adopt_socket(loop_, local_socket), std::move(remote), {0, to_bytes_per_s(mbit)});
}

// If the caller cannot be dialed either, the first machine relays the answer.
void Router::on_call(std::uint64_t caller, std::uint64_t ticket) {
  const StreamCallback present = [this,
                                  route = Route{own_id(), caller, ticket}](std::unique_ptr<Stream> stream) {
    send_route(std::move(stream), route, [this](std::unique_ptr<Stream> sent) {
      if (sent) serve_machine(std::move(sent));
    });
  };
  try_to_dial(caller, [this, present](std::unique_ptr<Stream> stream) {
    stream || !roster_ ? present(std::move(stream)) : try_to_dial(roster_->machines.front().id, present);
  });
}

template <class Header>
void Router::read_header(std::unique_ptr<Stream> stream,
                         std::function<void(std::unique_ptr<Stream>, Header)> then) {
  Stream* const key = stream.get();
  busy_[key] = std::move(stream);
  const auto header = std::make_shared<Header>();
  read_all(*key, std::as_writable_bytes(std::span(header.get(), 1)),
           [this, key, header, then = std::move(then)](const std::error_code& error) {
             std::unique_ptr<Stream> done = std::move(busy_.extract(key).mapped());
             if (!error) then(std::move(done), *header);
           });
}

// Passes null on if the stream is null or fails.
void Router::send(std::unique_ptr<Stream> stream, std::string bytes, StreamCallback then) {
  if (!stream) return then(nullptr);
  Stream* const key = stream.get();
  busy_[key] = std::move(stream);
  const auto kept = std::make_shared<std::string>(std::move(bytes));
  write_all(*key, std::as_bytes(std::span(*kept)),
            [this, key, kept, then = std::move(then)](const std::error_code& error) {
              std::unique_ptr<Stream> done = std::move(busy_.extract(key).mapped());
              then(error ? nullptr : std::move(done));
            });
}

void Router::send_route(std::unique_ptr<Stream> stream, const Route& route, StreamCallback then) {
  send(std::move(stream), {reinterpret_cast<const char*>(&route), sizeof route}, std::move(then));
}

// Takes a connection one hop closer to its target, or closes it.
void Router::forward(std::unique_ptr<Stream> client, const Route& route, Uplink from_client) {
  if (!roster_) return;
  if (route.target == own_id()) {
    const int socket = connect_locally(socket_name(*roster_, static_cast<int>(route.port)));
    if (socket < 0) return;
    forwarder_.splice(std::move(client), adopt_socket(loop_, socket), from_client,
                      uplink_of(route.target_rank, route.source_rank));
    return;
  }
  const auto waiting = std::make_shared<std::unique_ptr<Stream>>(std::move(client));
  reach(route.target, [this, waiting, route, from_client](std::unique_ptr<Stream> next) {
    send_route(std::move(next), route, [this, waiting, from_client](std::unique_ptr<Stream> server) {
      if (server) forwarder_.splice(std::move(*waiting), std::move(server), from_client);
    });
  });
}

// Provides a stream on which that machine's router awaits a Route.
void Router::reach(std::uint64_t machine, StreamCallback done) {
  constexpr double answer_s = 30;
  try_to_dial(machine, [this, machine, done = std::move(done)](std::unique_ptr<Stream> stream) {
    if (stream || find(machine) == nullptr || machine == roster_->machines.front().id)
      return done(std::move(stream));
    const std::uint64_t ticket = ++tickets_;
    calls_[ticket] = {done, loop_.after(answer_s, [this, ticket] { answer(ticket, nullptr); })};
    network_.call(machine, ticket);
  });
}

// Every machine can dial the first, which therefore never needs to dial.
void Router::try_to_dial(std::uint64_t machine, StreamCallback done) {
  const Machine* const target = find(machine);
  if (target == nullptr || roster_->own == 0 || undialable_.contains(machine)) return done(nullptr);
  const bool is_first = target == &roster_->machines.front();
  network_.dial(*target, [this, machine, is_first, done = std::move(done)](std::unique_ptr<Stream> stream) {
    if (!stream && !is_first) undialable_.insert(machine);
    done(std::move(stream));
  });
}

void Router::answer(std::uint64_t ticket, std::unique_ptr<Stream> stream) {
  if (const auto call = calls_.extract(ticket)) call.mapped().done(std::move(stream));
}

const Machine* Router::find(std::uint64_t id) const {
  if (!roster_) return nullptr;
  const auto found = std::ranges::find(roster_->machines, id, &Machine::id);
  return found == roster_->machines.end() ? nullptr : &*found;
}

Uplink Router::uplink_of(int sender, int receiver) const {
  const int site = roster_->site_of(sender);
  if (site == roster_->site_of(receiver)) return {};
  return {site, to_bytes_per_s(roster_->options.mbit), roster_->options.rtt_ms / 2000};
}

}  // namespace tacit::tcp
