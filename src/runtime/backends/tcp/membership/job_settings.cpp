#include "backends/tcp/membership/job_settings.h"

#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <fstream>
#include <map>
#include <sstream>
#include <vector>

#include "backends/tcp/network/local_sockets.h"
#include "base/error.h"
#include "base/mutex.h"
#include "base/text.h"

namespace tacit::tcp {
namespace {

constexpr std::string_view file_magic = "tacit-rendezvous-1";

// Backends that coexist in a process, such as those of two optimizers, form separate jobs. Reserves the
// lowest unused instance index for the lifetime of the returned pointer.
std::shared_ptr<const std::ptrdiff_t> reserve_instance_index(const Identity& identity) {
  static Mutex mutex;
  static std::map<std::string, std::vector<std::weak_ptr<const std::ptrdiff_t>>> by_job;
  const MutexLock lock(mutex);
  auto& indices = by_job[fmt::format("{} {} {}", getpid(), identity.rank, identity.job)];
  const auto free =
      std::find_if(indices.begin(), indices.end(), [](const auto& entry) { return entry.expired(); });
  auto index = std::make_shared<const std::ptrdiff_t>(free - indices.begin());
  free == indices.end() ? indices.push_back(index) : void(*free = index);
  return index;
}

void separate_instances(JobSettings& settings) {
  settings.instance_index = reserve_instance_index(settings.identity);
  if (*settings.instance_index > 0) settings.identity.job += fmt::format(" ({})", *settings.instance_index);
}

void resolve_min_ranks(JobSettings& settings) {
  if (settings.min_ranks < 0)
    settings.min_ranks = settings.identity.size > 2 ? settings.identity.size / 2 + 1 : 0;
  const Environment& variables = settings.environment;
  if (settings.min_ranks > 0 && variables("TACIT_LAUNCH") && variables("TACIT_MIN_RANKS") == "0")
    fail(
        "min_ranks has no effect, because the launcher stops all ranks after a failure; use `tacit launch "
        "--min-ranks {}`",
        settings.min_ranks);
}

}  // namespace

JobSettings parse_job_settings(Args& args) {
  JobSettings settings;
  IdentityOverrides overrides;
  const auto nodes = static_cast<int>(args.integer(
      "nodes", 0, "Number of processes, one per node; 0 takes it from the launcher", between(0, 1 << 16)));
  const auto rank = static_cast<int>(args.integer(
      "rank", -1, "Rank of this process; -1 takes it from the launcher", between(-1, (1 << 16) - 1)));
  overrides.master =
      args.text("master", "", "Host name or address of rank 0; empty takes it from the launcher");
  const auto port = static_cast<int>(
      args.integer("port", 0, "Port of rank 0; 0 means MASTER_PORT, or else 29500", between(0, 65535)));
  settings.rendezvous = args.text("rendezvous", "", "Shared file in which rank 0 publishes its address");
  settings.interface =
      args.text("interface", "", "Network interface; empty selects the one that routes to the master");
  settings.start_timeout_s =
      args.number("start_timeout_s", 60, "Seconds to wait for all processes to connect", greater_than(0));
  settings.timeout_s = args.number(
      "timeout_s", 300, "Seconds to wait for another process while no data arrives", greater_than(0));
  settings.heartbeat_timeout_s =
      args.number("heartbeat_timeout_s", 10,
                  "Seconds without a heartbeat before a process is considered dead", greater_than(0));
  settings.streams =
      static_cast<int>(args.integer("streams", 1, "Number of connections to each peer", between(1, 64)));
  const auto& variables = settings.environment;
  const auto min_ranks = parse_number<std::int64_t>(variables("TACIT_MIN_RANKS").value_or("0")).value_or(0);
  settings.min_ranks = static_cast<int>(
      args.integer("min_ranks", min_ranks,
                   "Minimum number of processes needed to continue after a failure; 0 disables fault "
                   "tolerance; -1 means a majority, or 0 with fewer than three processes",
                   between(-1, 1 << 16)));
  settings.restarted = variables("TACIT_JOINS").value_or("") == "1";
  // A restarted rank waits less: ranks that do not connect within this time have already finished.
  constexpr double restart_timeout_s = 10;
  if (settings.restarted) settings.start_timeout_s = std::min(settings.start_timeout_s, restart_timeout_s);
  const std::string tls =
      args.choice("tls", {"auto", "on", "off"}, "Encryption; auto encrypts between hosts");
  settings.encryption = tls == "on"    ? Encryption::always
                        : tls == "off" ? Encryption::never
                                       : Encryption::between_hosts;
  if (args.is_introspecting()) return settings;
  if (nodes > 0) overrides.size = nodes;
  if (rank >= 0) overrides.rank = rank;
  if (port > 0) overrides.port = port;
  settings.any_port = port == 0 && !settings.rendezvous.empty();
  const bool has_own_address = !settings.rendezvous.empty() || !overrides.master.empty() || overrides.port;
  const auto gateway =
      has_own_address || (overrides.rank && overrides.size) ? std::nullopt : variables("TACIT_GATEWAY");
  settings.identity = resolve_identity(overrides, variables, settings.rendezvous.empty() && !gateway);
  if (!settings.rendezvous.empty()) settings.identity.master = overrides.master;
  resolve_min_ranks(settings);
  if (gateway) {
    const auto network = LocalNetwork::find(*gateway, settings.identity.rank);
    if (!network) fail("the launcher that has set TACIT_GATEWAY has exited; unset that variable");
    use_gateway(settings, *network);
  } else {
    separate_instances(settings);
  }
  return settings;
}

void use_gateway(JobSettings& settings, const LocalNetwork& network) {
  settings.local = std::make_shared<LocalNetwork>(network);
  settings.encryption = Encryption::never;  // the gateways encrypt
  settings.identity.job = "launch";
  separate_instances(settings);
  settings.identity.master = machine_address(0);
  settings.identity.port = 1 + static_cast<int>(*settings.instance_index);
  settings.identity.port_taken = false;
}

void write_rendezvous_file(const std::string& path, const Endpoint& endpoint) {
  const std::string temporary = fmt::format("{}.{}", path, getpid());
  std::ofstream file(temporary, std::ios::trunc);
  file << file_magic << '\n' << endpoint.address << ' ' << endpoint.port << '\n';
  file.close();
  if (!file || std::rename(temporary.c_str(), path.c_str()) != 0) {
    std::remove(temporary.c_str());
    fail("rendezvous: cannot write '{}'", path);
  }
}

std::optional<Endpoint> read_rendezvous_file(const std::string& path) {
  std::string text(256, '\0');  // bound the read in case this is an unrelated file
  std::ifstream file(path);
  file.read(text.data(), static_cast<std::streamsize>(text.size()));
  text.resize(static_cast<std::size_t>(file.gcount()));
  std::istringstream in(text);
  std::string magic;
  Endpoint endpoint;
  if (!std::getline(in, magic) || magic != file_magic || !(in >> endpoint.address >> endpoint.port))
    return {};
  return endpoint.port < 1 || endpoint.port > 65535 ? std::nullopt : std::optional(endpoint);
}

}  // namespace tacit::tcp
