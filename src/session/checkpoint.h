// What a run leaves to go on from, in its folder: RUN/checkpoints/step-N with a file for each node, the
// average model, and a seal once all of that is there, on all hosts; RUN/checkpoints/latest names the newest,
// for people.
#pragma once

#include <filesystem>
#include <optional>
#include <string>
#include <vector>

#include "math/buffer.h"
#include "method/recipe.h"
#include "session/sample.h"
#include "session/state_file.h"
#include "world/world.h"

namespace tacit {

struct Checkpoint {
  std::filesystem::path folder;
  long step = 0;
  int nodes = 0;
  double step_ms = unknown;  // of the run, by a modelled clock
  bool regrouped = false;    // its nodes had other ranks than they were started with

  // Whether each of so many nodes that are started anew finds the state that was its own.
  [[nodiscard]] bool fits(int started) const { return nodes == started && !regrouped; }
  // The folder of the run that it belongs to.
  [[nodiscard]] std::filesystem::path run() const { return folder.parent_path().parent_path(); }
  [[nodiscard]] bool is_of(const std::filesystem::path& other) const;
  [[nodiscard]] std::filesystem::path state(int rank) const;
  // The rank whose state a node takes up where it does not fit, of those that are on this disk.
  [[nodiscard]] std::optional<int> state_for(int rank) const;
  [[nodiscard]] std::filesystem::path model() const { return folder / "model.safetensors"; }
  [[nodiscard]] std::filesystem::path recipe() const { return folder / "recipe.toml"; }
};

// Where one of this run lies, or will lie.
Checkpoint checkpoint_at(const std::filesystem::path& run, long step, int nodes);

// Writing one, step by step; these throw Unwritten where the disk does not take it.
// Makes its folder; what lies there of an earlier try is no longer sealed.
void open_checkpoint(const Checkpoint& checkpoint);
// Once all else is written that this host is to write: to seal it takes no more room.
void prepare_seal(const Checkpoint& checkpoint);
// Once all hosts have come that far: seals it, lets `latest` name it, and takes away all but the newest
// `keep`.
void close_checkpoint(const Checkpoint& checkpoint, int keep);
// In place of that, where somebody could not write.
void drop_checkpoint(const Checkpoint& checkpoint);

// Takes away what was written after this one, where a run goes on from it in the same folder.
void forget_later(const Checkpoint& checkpoint);

// Those of a run, the newest first, or the one that lies at `path` itself.
std::vector<Checkpoint> sealed_checkpoints(const std::filesystem::path& path);
// The first of these; nothing where there is none.
std::optional<Checkpoint> newest_checkpoint(const std::filesystem::path& path);
// The same, but throws Error where there is none.
Checkpoint find_checkpoint(const std::filesystem::path& path);

// With which it was made, if that is another one but for what it says about itself.
std::optional<Recipe> recipe_before(const Checkpoint& checkpoint, const Recipe& now);

// One node's own model and what the task carried there. Throws Error where it belongs to another task.
void read_replica(const Checkpoint& checkpoint, int rank, Vec x, Vec carried);

// Reads one node's state. Where the file is damaged, the Error names an older checkpoint that may be taken.
void load_state(const Checkpoint& checkpoint, int rank, const State& state);

// The newest checkpoint at `path`, of a run or the one that lies there itself, that every process finds
// sealed and with the state of its node: hosts may have disks of their own, and a kill between two seals
// leaves the newest on some of them only. Nothing where nobody has any. Throws Error, on all of them, where
// only some have, or none in common. To be called on all processes.
std::optional<Checkpoint> common_checkpoint(World& world, const std::filesystem::path& path);

// The same where a run has been told to `resume`: from such a path, or with `auto` from the run in `folder`.
// Nothing where it begins: it has not been told to, or there is no run in that folder yet.
std::optional<Checkpoint> resumed_checkpoint(World& world, const std::filesystem::path& resume,
                                             const std::filesystem::path& folder);

// Makes the first of PARENT/NAME-1, PARENT/NAME-2, ... that does not exist yet.
std::filesystem::path fresh_folder(const std::filesystem::path& parent, const std::string& name);

// What may be done with what an earlier run has left in a folder.
enum class Earlier : unsigned char { respect, write_over, go_on };

// Makes PATH or takes it as it is; throws Error if it holds a finished run, or one that could go on, and that
// is to be respected.
std::filesystem::path given_folder(const std::filesystem::path& path, Earlier earlier);

}  // namespace tacit
