// A checkpoint directory, RUN/checkpoints/step-N. It holds one state file per node, the averaged model, and a
// commit marker that appears once all hosts have written their files. RUN/checkpoints/latest names the newest
// checkpoint and is informational only.
#pragma once

#include <filesystem>
#include <optional>
#include <string>

#include "backends/backend.h"
#include "files/log_record.h"
#include "files/state_file.h"
#include "kernels/buffer.h"
#include "method/recipe.h"

namespace tacit {

struct Checkpoint {
  std::filesystem::path directory;
  long step = 0;
  int nodes = 0;
  double step_ms = unknown;       // simulated step time of the run
  bool ranks_renumbered = false;  // membership changes have renumbered the ranks

  // Returns whether each of `num_nodes` restarted nodes can load its own state.
  [[nodiscard]] bool matches_job(int num_nodes) const { return nodes == num_nodes && !ranks_renumbered; }
  // Returns whether `run` is the output directory that holds this checkpoint.
  [[nodiscard]] bool belongs_to(const std::filesystem::path& run) const;
  [[nodiscard]] std::filesystem::path state_path(int rank) const;
  // Returns the rank whose state `rank` loads if the checkpoint does not match the job. Considers only the
  // state files on this disk.
  [[nodiscard]] std::optional<int> substitute_rank(int rank) const;
  [[nodiscard]] std::filesystem::path model_path() const { return directory / "model.safetensors"; }
  [[nodiscard]] std::filesystem::path recipe_path() const { return directory / "recipe.toml"; }
};

// Returns the location of a run's checkpoint for `step`. It need not exist yet.
Checkpoint checkpoint_at(const std::filesystem::path& run, long step, int nodes);

// The next three functions write a checkpoint with a two-phase commit. They throw WriteError on I/O failure.
// Creates the directory and removes the commit marker of any earlier attempt.
void begin_checkpoint(const Checkpoint& checkpoint);
// Writes the commit marker under a temporary name, so that committing needs no further disk space. Call after
// this host has written all its other files.
void prepare_checkpoint(const Checkpoint& checkpoint);
// Commits the checkpoint, updates `latest`, and deletes all but the newest `keep` checkpoints. Call after all
// hosts have prepared.
void commit_checkpoint(const Checkpoint& checkpoint, int keep);
// Deletes a checkpoint that some rank failed to write.
void abort_checkpoint(const Checkpoint& checkpoint);

// Deletes all later checkpoints. Used when a run resumes from this one in the same directory.
void remove_later_checkpoints(const Checkpoint& checkpoint);

// Returns the newest committed checkpoint of the run at `path`, or `path` itself if it is a checkpoint.
std::optional<Checkpoint> newest_checkpoint(const std::filesystem::path& path);
// Like newest_checkpoint, but throws RuntimeError if there is none.
Checkpoint find_checkpoint(const std::filesystem::path& path);

// Returns the checkpoint's recipe if it differs from `current` in more than its name and description.
std::optional<Recipe> saved_recipe_if_different(const Checkpoint& checkpoint, const Recipe& current);

// Reads one node's parameters and model buffers. Throws RuntimeError if they belong to a different task.
void read_replica(const Checkpoint& checkpoint, int rank, Vec x, Vec buffers);

// Reads one node's state. If that fails, the RuntimeError names the previous checkpoint as a fallback.
void load_state(const Checkpoint& checkpoint, int rank, const StateVisitor& state);

// Returns the newest checkpoint at `path` for which every process has both the commit marker and its own
// state file. Hosts may have separate disks, so a crash during a commit can leave the newest one on only some
// of them. Returns nullopt if no process has a checkpoint; throws RuntimeError on all processes if they have
// none in common. Collective.
std::optional<Checkpoint> common_checkpoint(Backend& backend, const std::filesystem::path& path);

// Resolves the `resume` option, which is a path or "auto" for the run in `directory`. Returns nullopt if the
// run starts from scratch: `resume` is empty, or "auto" finds no checkpoint. Collective.
std::optional<Checkpoint> checkpoint_to_resume(Backend& backend, const std::filesystem::path& resume,
                                               const std::filesystem::path& directory);

// Creates the first of PARENT/NAME-1, PARENT/NAME-2, ... that does not exist yet.
std::filesystem::path create_numbered_directory(const std::filesystem::path& parent, const std::string& name);

// How to treat an earlier run in the output directory.
enum class ExistingRun : unsigned char { protect, overwrite, resume };

// Creates `path` if necessary. With ExistingRun::protect, throws RuntimeError if it holds a finished or
// resumable run.
std::filesystem::path prepare_output_directory(const std::filesystem::path& path, ExistingRun existing);

}  // namespace tacit
