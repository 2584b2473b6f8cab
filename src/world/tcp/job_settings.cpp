#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <fstream>
#include <map>
#include <mutex>
#include <sstream>
#include <vector>

#include "base/error.h"
#include "base/text.h"
#include "world/tcp/tcp.h"

namespace tacit::tcp {
namespace {

constexpr std::string_view kind_of_file = "tacit-rendezvous-1";

// Backends that coexist in a process, such as those of two optimizers, form separate jobs. Reserves the
// lowest unused instance index for the lifetime of the returned pointer.
std::shared_ptr<const std::ptrdiff_t> take_turn(const Identity& identity) {
  static std::mutex taking;
  static std::map<std::string, std::vector<std::weak_ptr<const std::ptrdiff_t>>> all;
  const std::lock_guard lock(taking);
  auto& turns = all[fmt::format("{} {} {}", getpid(), identity.rank, identity.job)];
  const auto free = std::find_if(turns.begin(), turns.end(), [](const auto& one) { return one.expired(); });
  auto turn = std::make_shared<const std::ptrdiff_t>(free - turns.begin());
  free == turns.end() ? turns.push_back(turn) : void(*free = turn);
  return turn;
}

}  // namespace

JobSettings job_settings(Args& args) {
  JobSettings settings;
  Given given;
  const auto nodes = static_cast<int>(
      args.whole("nodes", 0, "Number of processes, one per node; 0 takes it from the launcher", between(0, 1 << 16)));
  const auto rank = static_cast<int>(
      args.whole("rank", -1, "Rank of this process; -1 takes it from the launcher", between(-1, (1 << 16) - 1)));
  given.master = args.text("master", "", "Host name or address of rank 0; empty takes it from the launcher");
  const auto port = static_cast<int>(
      args.whole("port", 0, "Port of rank 0; 0 means MASTER_PORT, or else 29500", between(0, 65535)));
  settings.rendezvous = args.text("rendezvous", "", "Shared file in which rank 0 publishes its address");
  settings.interface = args.text("interface", "", "Network interface; empty selects the one that routes to the master");
  settings.start_s = args.number("start_timeout_s", 60, "Seconds to wait for all processes to connect", above(0));
  settings.timeout_s =
      args.number("timeout_s", 300, "Seconds to wait for another process while no data arrives", above(0));
  settings.silence_s =
      args.number("heartbeat_timeout_s", 10, "Seconds without a heartbeat before a process is considered dead", above(0));
  settings.streams = static_cast<int>(args.whole("streams", 1, "Number of connections to each peer", between(1, 64)));
  const auto& variables = settings.environment;
  const auto least = number_in<std::int64_t>(variables("TACIT_MIN_RANKS").value_or("0")).value_or(0);
  settings.least = static_cast<int>(args.whole(
      "min_ranks", least,
      "Minimum number of processes needed to continue after a failure; 0 disables fault tolerance; -1 means a majority if there are at least three",
      between(-1, 1 << 16)));
  settings.joins = variables("TACIT_JOINS").value_or("") == "1";
  constexpr double again_s = 10;  // after this, the others have restarted too or have finished
  if (settings.joins) settings.start_s = std::min(settings.start_s, again_s);
  settings.tls = args.text("tls", "", "Directory with ca.pem, cert.pem and key.pem; empty disables encryption");
  if (args.describes()) return settings;
  if (nodes > 0) given.size = nodes;
  if (rank >= 0) given.rank = rank;
  if (port > 0) given.port = port;
  settings.any_port = port == 0 && !settings.rendezvous.empty();
  settings.identity = identify(given, settings.environment, settings.rendezvous.empty());
  if (!settings.rendezvous.empty()) settings.identity.master = given.master;
  if (settings.least < 0) settings.least = settings.identity.size > 2 ? settings.identity.size / 2 + 1 : 0;
  settings.turn = take_turn(settings.identity);
  if (*settings.turn > 0) settings.identity.job += fmt::format(" ({})", *settings.turn);
  return settings;
}

void write_place(const std::string& path, const Place& place) {
  const std::string draft = fmt::format("{}.{}", path, getpid());
  std::ofstream file(draft, std::ios::trunc);
  file << kind_of_file << '\n' << place.address << ' ' << place.port << '\n';
  file.close();
  if (!file || std::rename(draft.c_str(), path.c_str()) != 0) {
    std::remove(draft.c_str());
    fail("rendezvous: cannot write '{}'", path);
  }
}

std::optional<Place> read_place(const std::string& path) {
  std::string text(256, '\0');  // bound the read in case this is an unrelated file
  std::ifstream file(path);
  file.read(text.data(), static_cast<std::streamsize>(text.size()));
  text.resize(static_cast<std::size_t>(file.gcount()));
  std::istringstream in(text);
  std::string kind;
  Place place;
  if (!std::getline(in, kind) || kind != kind_of_file || !(in >> place.address >> place.port)) return {};
  return place.port < 1 || place.port > 65535 ? std::nullopt : std::optional(place);
}

}  // namespace tacit::tcp
