#include "backends/tcp/network/roster.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <set>

#include "base/error.h"
#include "base/text.h"

namespace tacit::tcp {

Invitation Invitation::parse(const std::string& text) {
  constexpr const char* spaces = " \t\r\n";
  constexpr std::size_t secret_digits = 64;
  std::string rest = text.substr(std::min(text.find_first_not_of(spaces), text.size()));
  rest.erase(rest.find_last_not_of(spaces) + 1);
  std::string secret;
  if (rest.find_first_not_of("0123456789abcdef") == secret_digits && rest[secret_digits] == '@') {
    secret = rest.substr(0, secret_digits);
    rest.erase(0, secret_digits + 1);
  }
  try {
    const auto [host, port] = parse_host_port("the invitation", rest);
    if (port && rest.find_first_of("@ /") == std::string::npos) return {host, *port, secret};
  } catch (const RuntimeError&) {  // NOLINT(bugprone-empty-catch): it may quote most of a secret
  }
  fail(
      "the invitation must be SECRET@HOST:PORT, as the first machine has printed it, or a file that contains "
      "it");
}

std::string Invitation::address() const {
  return host.find(':') == std::string::npos ? fmt::format("{}:{}", host, port)
                                             : fmt::format("[{}]:{}", host, port);
}

std::map<std::string, std::vector<std::string>> JobOptions::flags() const {
  const auto text = [](const auto& value) { return std::vector{fmt::format("{}", value)}; };
  const auto switched = [](bool is_on) { return std::vector<std::string>(is_on ? 1 : 0); };
  return {{"--nnodes", text(machines)},
          {"--ranks-per-site", text(ranks_per_site)},
          {"--max-restarts", text(max_restarts)},
          {"--min-ranks", text(min_ranks)},
          {"--mbit", text(mbit)},
          {"--rtt-ms", text(rtt_ms)},
          {"--method", text(method)},
          {"--steps", text(steps)},
          {"--steps-per-epoch", text(steps_per_epoch)},
          {"--share", share},
          {"--min-nodes", text(min_machines)},
          {"--heartbeat-timeout", text(heartbeat_timeout_s)},
          {"--trusted-network", switched(trusts_network)},
          {"--site-batch-norm", switched(confines_batch_norm)}};
}

void JobOptions::check_agreement(const JobOptions& first,
                                 const std::function<bool(const std::string&)>& has) const {
  const auto own = flags();
  for (const auto& [flag, values] : first.flags()) {
    if (!has(flag) || own.at(flag) == values) continue;
    fail("the first machine sets {} for the whole job, and has {}", flag,
         values.empty() ? "none" : fmt::format("{}", fmt::join(values, " and ")));
  }
}

int Roster::first_rank(int machine) const {
  int rank = 0;
  for (int before = 0; before < machine; ++before) rank += this->machine(before).ranks;
  return rank;
}

int Roster::machine_of(int rank) const {
  int index = 0;
  for (; index + 1 < std::ssize(machines) && rank >= machine(index).ranks; ++index)
    rank -= machine(index).ranks;
  return index;
}

int Roster::site_of(int rank) const {
  return options.ranks_per_site > 0 ? rank / options.ranks_per_site : machine_of(rank);
}

std::vector<int> Roster::survivors(std::vector<int> members, const std::vector<int>& lost) const {
  std::erase_if(members, [&](int member) {
    return std::ranges::any_of(lost, [&](int rank) {
      return machine_of(rank) == machine_of(member) || site_of(rank) == site_of(member);
    });
  });
  return members;
}

int Roster::count_machines(const std::vector<int>& ranks) const {
  std::set<int> indices;
  for (const int rank : ranks) indices.insert(machine_of(rank));
  return static_cast<int>(indices.size());
}

int Roster::restarts() const {
  return std::ranges::max(machines, {}, &Machine::restarts).restarts;
}

void Roster::check() const {
  for (int index = 0; index < std::ssize(machines); ++index) {
    const Machine& entry = machine(index);
    if (entry.position >= 0 && entry.position != index)
      fail("the values of --node-rank must count up from 0, but {} has {} in place of {}", entry.host,
           entry.position, index);
  }
  if (options.min_ranks > size())
    fail("--min-ranks {} exceeds the job's {} ranks", options.min_ranks, size());
  const int per_site = options.ranks_per_site;
  const auto unequal = std::ranges::adjacent_find(machines, std::not_equal_to(), &Machine::ranks);
  if (options.trusts_network && per_site == 0 && unequal != machines.end()) {
    fail(
        "with --trusted-network, all sites need the same number of ranks, but {} has {} and {} has {}; "
        "change --nproc-per-node, or pass --ranks-per-site",
        unequal->host, unequal->ranks, std::next(unequal)->host, std::next(unequal)->ranks);
  }
  if (per_site == 0) return;
  if (size() % per_site != 0)
    fail("--ranks-per-site {} does not divide the job's {} ranks", per_site, size());
  for (int first = 0; first < size(); first += per_site) {
    const int low = machine_of(first), high = machine_of(first + per_site - 1);
    if (low == high) continue;
    if (first_rank(low) != first || first_rank(high + 1) != first + per_site) {
      fail(
          "with --ranks-per-site {}, a site would span {} and {} in part; it must lie within one machine, or "
          "consist of whole ones",
          per_site, machine(low).host, machine(high).host);
    }
    if (machine(high).position < 0 && per_site < size())
      fail("with sites of several machines, each machine needs its --node-rank");
  }
}

}  // namespace tacit::tcp
