// The backend interface: where nodes run and how they are driven.
#pragma once

#include <exception>
#include <functional>
#include <memory>
#include <numeric>
#include <string>
#include <utility>
#include <vector>

#include "backends/engine.h"
#include "backends/status.h"
#include "base/registry.h"

namespace tacit {

// The owner of a node's buffers, which must outlive the transfers that use them.
class NodeState {
 public:
  virtual ~NodeState() = default;
  // Saves the state for the next generation. Called after MembershipChanged, once no transfer uses the node's
  // buffers.
  virtual void save_for_resync() {}
};

// The work of one node, in phases. A phase waits only for messages that other nodes sent in an earlier phase.
class NodeProgram : public NodeState {
 public:
  // Runs until the node needs messages that others send in this phase. Returns false once it has finished.
  virtual bool advance() = 0;
};

// Thrown when ranks have left or joined. Open rounds are abandoned and the current members start a new
// generation. It is not a RuntimeError, because the run has not failed.
class MembershipChanged final : public std::exception {
 public:
  explicit MembershipChanged(std::string reason = "") : reason_(std::move(reason)) {}
  [[nodiscard]] const char* what() const noexcept override {
    return reason_.empty() ? "the membership of the job has changed" : reason_.c_str();
  }
  [[nodiscard]] const std::string& reason() const { return reason_; }  // may be empty

 private:
  std::string reason_;
};

// Creates the program of the engine's rank. May be called concurrently for different nodes.
using NodeFactory = std::function<std::unique_ptr<NodeProgram>(Engine&)>;

// A setting that must be equal on all processes of a job, such as a recipe key or the version.
struct ConfigEntry {
  std::string name, value;
};

class Backend {
 public:
  virtual ~Backend() = default;
  [[nodiscard]] virtual int nodes() const = 0;
  // Returns the id of the member at each rank. Ids are stable for the lifetime of the job.
  [[nodiscard]] virtual std::vector<int> members() const {
    std::vector<int> all(static_cast<std::size_t>(nodes()));
    std::iota(all.begin(), all.end(), 0);
    return all;
  }
  // Returns whether time is simulated and all nodes run in this process.
  [[nodiscard]] virtual bool simulated() const { return false; }

  // Returns the lowest rank in this process. The process with rank 0 is the primary (logging) one.
  [[nodiscard]] virtual int first_rank() const { return 0; }
  // Returns whether this process writes the files that each host needs once.
  [[nodiscard]] virtual bool writes_host_files() const { return true; }
  // Collective: connects the processes. May be repeated before each `run`. If their entries differ, throws an
  // RuntimeError on all of them that names the entries and ranks.
  virtual void rendezvous(const std::vector<ConfigEntry>& /*entries*/) {}
  // Returns whether this process joins a running job, whose startup collectives are over.
  [[nodiscard]] virtual bool is_joining() const { return false; }
  // Collective, after the rendezvous: returns the text of rank 0. A joining rank gets the last text that was
  // broadcast.
  virtual std::string broadcast(const std::string& text) { return text; }
  // Returns the members that have joined since this process last ran. They may reuse the ids of lost members.
  [[nodiscard]] virtual std::vector<int> joined_members() const { return {}; }
  // Returns 1 plus the number of membership changes.
  [[nodiscard]] virtual long generation() const { return 1; }
  // Returns where the processes run, by rank, or nothing for a single process.
  [[nodiscard]] virtual std::vector<Member> processes() const { return {}; }

  // Runs all local nodes to completion. The first RuntimeError of any node ends the others and is rethrown.
  // With elastic membership it may throw MembershipChanged, after which `nodes`, `members` and the ranks have
  // changed.
  virtual void run(const NodeFactory& factory) = 0;
  // Enables or disables membership changes, if the backend is configured for them. Call it on all processes.
  virtual void set_elastic(bool /*enabled*/) {}
  // Returns whether the job continues if this number of nodes leaves.
  [[nodiscard]] virtual bool tolerates_loss_of(int /*nodes*/) const { return false; }
  // Marks this process as leaving a job that continues without it.
  virtual void leave() {}
  // Makes pending waits fail on all ranks, if the backend supports it. Thread-safe.
  virtual void interrupt(const std::string& /*reason*/) {}
};

// Returns the backends that run one node per process.
const Registry<Backend>& process_backends();

// Returns whether tacit was built with MPI.
bool has_mpi();

}  // namespace tacit
