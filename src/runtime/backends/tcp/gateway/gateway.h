// A machine's part in a launch: it joins the first machine, and carries its ranks' connections to the other
// machines through one encrypted port. See docs/concepts/membership.md.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "backends/tcp/network/roster.h"

namespace tacit::tcp {

struct GatewaySettings {
  std::string name;                   // of the local socket, which the ranks find in TACIT_GATEWAY
  Invitation invitation;              // without a secret, TACIT_SECRET or TACIT_SECRET_FILE has it
  std::optional<JobOptions> options;  // on the first machine
  int position = -1;                  // see Machine
  std::string address = {};           // at which other machines reach this one; default: as the first sees it
  int port = 0;                       // default: the invitation's, or a free one if that is in use
  // The port at which other machines reach `port`, if a container or a tunnel maps it. On the first machine,
  // that is the invitation's.
  int public_port = 0;
  // Returns the command that would start a job with this machine as the first, if there is such a command.
  std::function<std::string(const JobOptions&)> launch_command = {};
};

// Runs in the launcher, or under another launcher in each machine's first rank. Thread-safe.
class Gateway {
 public:
  struct LaunchState {
    std::optional<JobOptions> options;  // once the first machine has answered
    std::optional<Roster> roster;       // once the start for which this machine has applied begins
    std::string failure;                // of another machine, which ends that start
    std::optional<std::string> stop;    // no further start follows; the reason is empty after a success
    std::vector<std::string> notices;   // for the user, since the last call
    std::string summary;                // of the training, unless a rank has printed it
    std::string checkpoint;             // the time of the latest one in the mirror, if any
    bool has_conflict = false;        // of the shared files, which `stop` explains; the script has not begun
    bool is_invited = false;          // connected to another machine's registrar
    bool have_ranks_joined = false;   // a Job, through which they learn of that failure themselves
    bool is_restart_planned = false;  // so the ranks' exits are no sign of a failure
    bool is_restart_forbidden = false;  // because it would fail in the same way
    bool has_running_machines = false;  // on the first machine, whether others may still need it
  };

  virtual ~Gateway() = default;

  [[nodiscard]] virtual LaunchState poll() = 0;
  // Ends this machine's current start, if any, and asks to take part in the next one.
  virtual void apply(int ranks, int restarts) = 0;
  // Reports that this machine's ranks have exited, or that one has failed.
  virtual void report_end(const std::string& failure) = 0;
  // Ends this machine's last start. On the first machine, also tells the others that no further start
  // follows, and waits briefly until they know.
  virtual void stop(const std::string& reason) = 0;
  // Stops mirroring, and waits until no connection passes through this gateway, for at most `seconds`.
  virtual void drain(double seconds) = 0;

  // Polls until `is_ready` holds, and prints the notices meanwhile. Throws RuntimeError if the job stops, or
  // after an hour, which only the first machine counts while they are connected. `is_ready` may throw too.
  LaunchState await(const std::function<bool(const LaunchState&)>& is_ready);
};

// Throws RuntimeError if there is no secret, or if the first machine's port is in use.
std::unique_ptr<Gateway> make_gateway(const GatewaySettings& settings);

}  // namespace tacit::tcp
