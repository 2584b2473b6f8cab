// What the machines of a launch agree on before their ranks start.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <string>
#include <tuple>
#include <vector>

namespace tacit::tcp {

inline constexpr int default_gateway_port = 29600;

// The address of a job's first machine, and the secret unless the machines have their own.
struct Invitation {
  std::string host;
  int port = default_gateway_port;
  std::string secret = {};  // 64 hexadecimal digits

  // Parses "[SECRET@]HOST:PORT". Throws RuntimeError, which never quotes the text.
  static Invitation parse(const std::string& text);
  [[nodiscard]] std::string address() const;
  [[nodiscard]] std::string text() const { return secret.empty() ? address() : secret + "@" + address(); }
};

// The options that the first machine sets for the whole job. See `tacit launch --help`.
struct JobOptions {
  int machines = 1;
  std::string ranks_per_machine = "1";  // a default for the other machines
  int ranks_per_site = 0;               // 0 makes each machine a site
  int max_restarts = 0;
  int min_ranks = 0;
  double mbit = 0;    // each site's bandwidth; 0 means no limit
  double rtt_ms = 0;  // the emulated round-trip time between sites
  // For scripts.
  std::string method = "auto";
  long steps = 0, steps_per_epoch = 0;  // 0 if unknown
  std::vector<std::string> share = {};
  int min_machines = 0;              // that continue without the others; 0 means all
  double heartbeat_timeout_s = 120;  // the longest outage that a job survives
  bool trusts_network = false;  // whether the script's backend may connect the machines, without encryption
  bool confines_batch_norm = false;  // whether SyncBatchNorm stays within each site

  auto fields() {
    return std::tie(machines, ranks_per_machine, ranks_per_site, max_restarts, min_ranks, mbit, rtt_ms,
                    method, steps, steps_per_epoch, share, min_machines, heartbeat_timeout_s, trusts_network,
                    confines_batch_norm);
  }

  [[nodiscard]] bool emulates_link() const { return mbit > 0 || rtt_ms > 0; }
  // Returns each flag that applies to the whole job, with its values. A switch that is on has one empty
  // value.
  [[nodiscard]] std::map<std::string, std::vector<std::string>> flags() const;
  // Throws RuntimeError if a flag that this machine `has` contradicts the first machine's.
  void check_agreement(const JobOptions& first,
                       const std::function<bool(const std::string& flag)>& has) const;
};

// A machine that asks to take part in the next start.
struct Machine {
  std::uint64_t id = 0;  // of its gateway; random
  std::string host;
  std::string directory;  // orders the machines of one host
  int position = -1;      // in the roster, if the user has chosen it
  int ranks = 1;
  int restarts = 0;
  std::string address = {};  // of its gateway
  int port = 0;

  auto fields() { return std::tie(id, host, directory, position, ranks, restarts, address, port); }
};

// The machines of one start of a job. Their ranks are numbered consecutively.
struct Roster {
  std::string key;  // random; the ranks derive their secret from it
  JobOptions options;
  std::vector<Machine> machines;
  int own = 0;              // the index of the recipient
  bool is_running = false;  // the recipient replaces a machine of an elastic job

  [[nodiscard]] const Machine& machine(int index) const {
    return machines.at(static_cast<std::size_t>(index));
  }
  [[nodiscard]] int first_rank(int machine) const;
  [[nodiscard]] int size() const { return first_rank(static_cast<int>(machines.size())); }
  [[nodiscard]] int machine_of(int rank) const;
  [[nodiscard]] int site_of(int rank) const;
  [[nodiscard]] int sites() const { return site_of(size() - 1) + 1; }
  // Returns the `members` that share neither a machine nor a site with a lost rank.
  [[nodiscard]] std::vector<int> survivors(std::vector<int> members, const std::vector<int>& lost) const;
  [[nodiscard]] int count_machines(const std::vector<int>& ranks) const;
  // Returns the most restarts that any machine has had.
  [[nodiscard]] int restarts() const;
  // Throws RuntimeError unless the machines' positions and the sites fit together.
  void check() const;

  auto fields() { return std::tie(key, options, machines, own, is_running); }
};

}  // namespace tacit::tcp
