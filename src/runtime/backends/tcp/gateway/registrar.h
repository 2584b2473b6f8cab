// Numbers the machines of each start of a job. See docs/concepts/membership.md.
#pragma once

#include <list>
#include <optional>

#include "backends/tcp/membership/control.h"
#include "backends/tcp/network/roster.h"

namespace tacit::tcp {

// Runs in the first machine's Gateway. Use only on the event loop thread. Must outlive the loop's pending
// handlers.
class Registrar {
 public:
  Registrar(Scheduler& loop, JobOptions options) : loop_(loop), options_(std::move(options)) {}

  // Serves a machine that has connected from `address`. The first machine must be the first to connect.
  void accept(std::unique_ptr<Stream> stream, const std::string& address);
  // Notes that the ranks of this start have joined a Job, whose coordinator then decides which failures end
  // it.
  void on_ranks_joined() { tolerates_failures_ = options_.min_machines > 0; }
  // Returns whether machines have been lost, and a restart could begin at once with prepared ones in their
  // place.
  [[nodiscard]] bool can_replace(int lost_machines,
                                 const std::function<bool(std::uint64_t machine)>& is_prepared) const;
  // Tells the running machines that this start ends on purpose.
  void announce_restart();
  // Tells the other machines that no further start follows. `reason` is empty after a success.
  void stop(const std::string& reason);
  // Return whether any other machine still runs ranks, or is still connected.
  [[nodiscard]] bool has_running_machines() const;
  [[nodiscard]] bool has_clients() const { return clients_.size() > 1; }

 private:
  struct Applicant {
    std::optional<ControlChannel> channel;
    std::string address;
    std::optional<Machine> application;  // for the next start
    int index = -1;                      // in the roster, while its ranks run
  };

  static void send(Applicant& client, const LauncherMessage& message);
  void send_stop(const LauncherMessage& message);
  void on_message(Applicant& client, const LauncherMessage& message);
  void on_application(Applicant& client, Machine machine);
  void on_end(Applicant& client, const std::string& failure);
  void fail_start(const std::string& failure);
  [[nodiscard]] bool tolerates_failure_of(int index) const;
  void forbid_restart(const Applicant& failing);
  void reject_applicants();
  void try_to_start();
  void try_to_replace(Applicant& client);
  [[nodiscard]] bool restarts_for_replacements() const;
  [[nodiscard]] std::string reason_to_wait() const;
  void send_roster(const Applicant* replacement);

  Scheduler& loop_;
  const JobOptions options_;
  std::list<Applicant> clients_;
  std::optional<Roster> roster_;  // until the start fails
  std::optional<std::string> stop_reason_;
  bool tolerates_failures_ = false;  // of the other machines of a script's job
  bool has_success_ = false;         // of any machine, whose launcher then exits
};

}  // namespace tacit::tcp
