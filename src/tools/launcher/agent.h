// The launcher's per-host agent. It starts the host's ranks, forwards their output, and terminates them.
//
// Every host has an agent, including the launcher's own, so there is a single code path. The agent is a
// separate process because ssh does not kill remote processes when the connection drops; it only closes their
// input. The agent terminates its ranks when that happens, so they also cannot outlive a killed launcher. All
// ranks of a host share one connection, because ssh servers limit concurrent connection attempts.
#pragma once

#include <functional>
#include <string>
#include <string_view>

namespace tacit::launch {

// In the command of local sites, this stands for the site's number.
inline constexpr std::string_view site_placeholder = "{site}";

// The messages between the launcher and an agent, sent over a pipe or ssh.
enum class MessageKind : int {
  // Launcher to agent:
  variable = 1,  // NAME=value, for all ranks of the host, or for the site `rank` if `value` is 1
  argument,      // one argument of the command
  start,         // start `value` ranks beginning at `rank`, in directory `text`
  signal,        // send signal `value` to all ranks
  heartbeat,     // `value` is the heartbeat timeout in ms; the agent echoes the message
  // Agent to launcher:
  started,       // `rank` is running with process ID `value`
  start_failed,  // `text` is the reason and `value` the exit code
  out,           // a rank's standard output
  err,           // a rank's standard error
  exited,        // `rank` exited with waitpid status `value`
  finished,      // no process of the job remains on this host
};

struct Message {
  MessageKind kind;
  int rank = 0, value = 0;
  std::string_view text{};
};

std::string encode_message(const Message& message);

// Removes each complete message from the front of `bytes` and passes it to `handle`. Throws Error on
// malformed input.
void consume_messages(std::string& bytes, const std::function<void(const Message&)>& handle);

// Removes the agent's greeting, and any shell output before it, from `bytes`. Returns false if the greeting
// is incomplete. Throws Error if the agent runs a different version.
bool consume_greeting(std::string& bytes, const std::string& host);

// Returns whether a process exited with an error so early that a respawn would fail the same way. This
// applies only to its first start (`is_first`), since a respawned process may fail merely because it joined
// during another membership change.
bool would_fail_again(int status, bool is_first, double age_s);

// Runs as an agent for the launcher connected to standard input and output.
void run_agent();

}  // namespace tacit::launch
