#include "backends/tcp/gateway/registrar.h"

#include <algorithm>

#include "base/error.h"
#include "base/system.h"

namespace tacit::tcp {

void Registrar::accept(std::unique_ptr<Stream> stream, const std::string& address) {
  Applicant& client = clients_.emplace_back();
  client.address = address;
  const auto receive = [this, &client](MessageType, std::string_view text) {
    on_message(client, unpack<LauncherMessage>(text));
  };
  const auto disconnect = [this, &client](const std::string&) {
    client.application.reset();
    if (roster_ && client.index >= 0)
      on_end(client, fmt::format("machine {} ({}) has exited, or has become unreachable", client.index,
                                 roster_->machine(client.index).host));
    loop_.post([this] {
      clients_.remove_if([](const Applicant& candidate) { return !candidate.channel->is_open(); });
    });
  };
  client.channel.emplace(std::move(stream), ControlChannel::Callbacks{receive, disconnect});
  send(client, stop_reason_ ? LauncherMessage{LauncherMessage::Kind::stop, *stop_reason_}
                            : LauncherMessage{LauncherMessage::Kind::options, pack(options_)});
}

void Registrar::stop(const std::string& reason) {
  send_stop({LauncherMessage::Kind::stop, reason});
}

void Registrar::send_stop(const LauncherMessage& message) {
  if (stop_reason_) return;
  stop_reason_ = message.text;
  for (Applicant& client : clients_) send(client, message);
}

bool Registrar::can_replace(int lost_machines, const std::function<bool(std::uint64_t)>& is_prepared) const {
  const auto applicants = std::ranges::count_if(clients_, [&](const Applicant& candidate) {
    return candidate.application && is_prepared(candidate.application->id);
  });
  return restarts_for_replacements() && lost_machines > 0 && applicants >= lost_machines;
}

void Registrar::announce_restart() {
  for (Applicant& client : clients_) {
    if (client.index >= 0) send(client, {LauncherMessage::Kind::restart});
  }
}

bool Registrar::restarts_for_replacements() const {
  return roster_ && !options_.share.empty() && roster_->machine(0).restarts < options_.max_restarts;
}

bool Registrar::has_running_machines() const {
  return std::ranges::any_of(clients_, [](const Applicant& client) { return client.index > 0; });
}

void Registrar::send(Applicant& client, const LauncherMessage& message) {
  client.channel->send(MessageType::launcher, pack(message));
}

void Registrar::on_message(Applicant& client, const LauncherMessage& message) {
  if (message.kind == LauncherMessage::Kind::apply)
    return on_application(client, unpack<Machine>(message.text));
  if (message.kind == LauncherMessage::Kind::end) return on_end(client, message.text);
  if (message.kind == LauncherMessage::Kind::conflict) return send_stop(message);
  if (message.kind == LauncherMessage::Kind::no_restart) return forbid_restart(client);
  if (message.kind != LauncherMessage::Kind::call)
    fail("it sent a message that is reserved for the registrar");
  for (Applicant& other : clients_) {
    if (roster_ && other.index >= 0 && roster_->machine(other.index).id == message.to) send(other, message);
  }
}

void Registrar::on_application(Applicant& client, Machine machine) {
  constexpr int max_ranks = 1 << 16;
  if (machine.ranks < 1 || machine.ranks > max_ranks) fail("it has applied with {} ranks", machine.ranks);
  if (stop_reason_) return;
  if (machine.address.empty()) machine.address = client.address;
  client.application = std::move(machine);
  client.index = -1;
  if (has_success_) return reject_applicants();
  if (&client == &clients_.front()) fail_start("the first machine restarts the job");
  roster_ ? try_to_replace(client) : try_to_start();
}

void Registrar::on_end(Applicant& client, const std::string& failure) {
  const int index = std::exchange(client.index, -1);
  if (index < 0) return;
  if (failure.empty()) {
    has_success_ = true;
    return reject_applicants();
  }
  if (!tolerates_failure_of(index)) fail_start(failure);
}

bool Registrar::tolerates_failure_of(int index) const {
  return options_.min_ranks > 0 || (tolerates_failures_ && index > 0);
}

// If the job may continue without the failing machine, it may also restart later, and then needs that
// machine.
void Registrar::forbid_restart(const Applicant& failing) {
  if (failing.index < 0 || tolerates_failure_of(failing.index)) return;
  for (Applicant& client : clients_) send(client, {LauncherMessage::Kind::no_restart});
}

void Registrar::reject_applicants() {
  for (Applicant& client : clients_) {
    if (std::exchange(client.application, std::nullopt))
      send(client,
           {LauncherMessage::Kind::stop, "another machine has finished, so the job cannot start again"});
  }
}

void Registrar::fail_start(const std::string& failure) {
  if (!std::exchange(roster_, std::nullopt)) return;
  for (Applicant& client : clients_) {
    if (client.index >= 0) send(client, {LauncherMessage::Kind::failed, failure});
  }
}

// The earliest applicants take part. Those that have no position follow the others by their host's name.
void Registrar::try_to_start() {
  std::vector<Applicant*> chosen;
  for (Applicant& client : clients_) {
    if (client.application && std::ssize(chosen) < options_.machines) chosen.push_back(&client);
  }
  if (chosen.empty() || chosen.front() != &clients_.front()) return;
  if (chosen.size() > 1) {
    send(clients_.front(), {LauncherMessage::Kind::notice,
                            fmt::format("{} of {} machines have joined", chosen.size(), options_.machines)});
  }
  if (std::ssize(chosen) < options_.machines) return;
  std::ranges::stable_sort(chosen, {}, [](const Applicant* client) {
    const Machine& machine = *client->application;
    return std::tuple(machine.position < 0, machine.position, machine.host, machine.directory);
  });
  Roster roster{random_hex(32), options_, {}};
  for (const Applicant* client : chosen) roster.machines.push_back(*client->application);
  try {
    roster.check();
  } catch (const RuntimeError& error) {
    return stop(error.what());
  }
  for (Applicant& client : clients_) client.index = -1;
  for (int index = 0; Applicant * client : chosen) {
    client->application.reset();
    client->index = index++;
  }
  roster_ = std::move(roster);
  tolerates_failures_ = false;
  send_roster(nullptr);
}

// In an elastic job, a machine with restarts left may take the place of one whose ranks have all been lost.
void Registrar::try_to_replace(Applicant& client) {
  const Machine& machine = *client.application;
  if (machine.restarts > options_.max_restarts) return;
  const bool is_training =
      std::ranges::any_of(clients_, [](const Applicant& candidate) { return candidate.index >= 0; });
  for (int index = 1; options_.min_ranks > 0 && is_training && index < options_.machines; ++index) {
    const bool is_vacant = std::ranges::count(clients_, index, &Applicant::index) == 0;
    const bool fits =
        roster_->machine(index).ranks == machine.ranks && (machine.position < 0 || machine.position == index);
    if (!is_vacant || !fits) continue;
    roster_->machines[static_cast<std::size_t>(index)] = *std::exchange(client.application, std::nullopt);
    client.index = index;
    return send_roster(&client);
  }
  send(client, {LauncherMessage::Kind::notice, reason_to_wait()});
}

std::string Registrar::reason_to_wait() const {
  if (!tolerates_failures_)
    return fmt::format("the job is running with all of its {} machines, so this one waits for a restart",
                       options_.machines);
  if (restarts_for_replacements())
    return "the job is running. Once all lost machines have a replacement, it restarts with them after a "
           "save";
  return "the job is running, so this machine waits for a restart. To restart for a replacement, a job needs "
         "--share, and --max-restarts with restarts left";
}

void Registrar::send_roster(const Applicant* replacement) {
  for (Applicant& client : clients_) {
    if (client.index < 0) continue;
    Roster roster = *roster_;
    roster.own = client.index;
    roster.is_running = &client == replacement;
    send(client, {LauncherMessage::Kind::roster, pack(roster)});
  }
}

}  // namespace tacit::tcp
