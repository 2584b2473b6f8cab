#include "session/checkpoint.h"

#include <algorithm>
#include <charconv>
#include <cmath>
#include <fstream>
#include <functional>
#include <span>
#include <sstream>
#include <string>
#include <system_error>
#include <utility>
#include <vector>

#include "base/error.h"
#include "method/method.h"
#include "session/draft.h"
#include "session/run_config.h"

namespace tacit {
namespace {

namespace fs = std::filesystem;

constexpr const char* seal = "committed";
constexpr const char* seal_to_be = "prepared";
constexpr std::string_view prefix = "step-";

fs::path parent_of(const fs::path& run) {
  return run / "checkpoints";
}

// Ignores errors, because another process may have removed the path already.
void take_away(const fs::path& path) {
  std::error_code ignored;
  fs::remove_all(path, ignored);
}

std::optional<Checkpoint> sealed(const fs::path& folder) {
  std::ifstream file(folder / seal);
  std::string name;
  Checkpoint found{folder, 0, 0};
  if (!(file >> name >> found.nodes >> name >> found.step)) return std::nullopt;
  for (double value = 0; file >> name >> value;) {
    if (name == "step_ms") found.step_ms = value;
    if (name == "regrouped") found.regrouped = value != 0;
  }
  return found;
}

// Returns the committed checkpoints in `parent`, newest first.
std::vector<Checkpoint> all_sealed(const fs::path& parent) {
  std::vector<Checkpoint> found;
  std::error_code error;
  for (const auto& entry : fs::directory_iterator(parent, error)) {
    if (const auto one = sealed(entry.path())) found.push_back(*one);
  }
  std::sort(found.begin(), found.end(), [](const auto& a, const auto& b) { return a.step > b.step; });
  return found;
}

// Before format version 5, the commit marker was named "sealed".
void reject_old_format(const fs::path& directory) {
  std::error_code ignored;
  if (!fs::exists(directory / "sealed", ignored)) return;
  for (const auto& entry : fs::directory_iterator(directory, ignored)) {
    if (entry.path().extension() == ".tacit") check_state_version(entry.path());
  }
}

// Removes the selected checkpoints, whether committed or not.
void take_away_where(const fs::path& parent, const std::function<bool(long step)>& unwanted) {
  std::error_code ignored;
  for (const auto& entry : fs::directory_iterator(parent, ignored)) {
    const std::string name = entry.path().filename();
    if (!name.starts_with(prefix)) continue;
    long step = 0;
    std::from_chars(name.data() + prefix.size(), name.data() + name.size(), step);
    if (!unwanted(step)) continue;
    take_away(entry.path() / seal);  // first, so that a half-deleted checkpoint is never loaded
    take_away(entry.path());
  }
}

// Returns the steps of rank 0's checkpoints, which are the candidates for a common one.
std::vector<long> steps_of_first(World& world, const std::vector<Checkpoint>& mine) {
  std::string text;
  for (const Checkpoint& one : mine) text += fmt::format("{} ", one.step);
  std::istringstream shared(world.broadcast(text));
  std::vector<long> steps;
  for (long step = 0; shared >> step;) steps.push_back(step);
  return steps;
}

// A rank reports its newest checkpoint as 1 + step, or as one of these values.
constexpr double none = 0, only_others = -1;

std::string described(double newest) {
  if (newest == only_others) return "only checkpoints of other ranks";
  return newest == none ? "no checkpoint" : fmt::format("a checkpoint of step {}", newest - 1);
}

[[noreturn]] void refuse(const fs::path& path, std::span<const double> newest) {
  const auto [least, most] = std::minmax_element(newest.begin(), newest.end());
  fail(
      "{}: no checkpoint is available on all ranks: rank {} has {}, and rank {} has {}. If the hosts have separate disks, start each rank on its original host. Otherwise copy the checkpoint's model.safetensors to all hosts and start a new run with --init",
      path.string(), most - newest.begin(), described(*most), least - newest.begin(), described(*least));
}

void make(const fs::path& path) {
  std::error_code error;
  fs::create_directories(path, error);
  if (error) fail<ErrorKind::io>("cannot create {}: {}; choose another directory with --out", path.string(), error.message());
}

// Removes the temporary files left by a killed process.
void take_away_cut_drafts(const fs::path& path) {
  std::error_code ignored;
  for (const auto& entry : fs::recursive_directory_iterator(path, ignored)) {
    if (entry.path().filename().string().find(".partial-") == std::string::npos) continue;
    fs::remove(entry.path(), ignored);
  }
}

}  // namespace

bool Checkpoint::is_of(const fs::path& other) const {
  std::error_code ignored;
  return fs::equivalent(run(), other, ignored);
}

fs::path Checkpoint::state(int rank) const {
  return folder / fmt::format("node-{}.tacit", rank);
}

std::optional<int> Checkpoint::state_for(int rank) const {
  for (int k = 0; k < nodes; ++k) {
    const int other = (rank + k) % nodes;
    if (fs::exists(state(other))) return other;
  }
  return std::nullopt;
}

Checkpoint checkpoint_at(const fs::path& run, long step, int nodes) {
  return {parent_of(run) / fmt::format("{}{}", prefix, step), step, nodes};
}

void open_checkpoint(const Checkpoint& checkpoint) {
  std::error_code error;
  fs::create_directories(checkpoint.folder, error);
  if (error)
    throw Unwritten(fmt::format("cannot create {}: {}", checkpoint.folder.string(), error.message()));
  take_away(checkpoint.folder / seal);
}

void prepare_seal(const Checkpoint& checkpoint) {
  std::string text = fmt::format("nodes {}\nstep {}\n", checkpoint.nodes, checkpoint.step);
  if (!std::isnan(checkpoint.step_ms)) text += fmt::format("step_ms {}\n", checkpoint.step_ms);
  if (checkpoint.regrouped) text += "regrouped 1\n";
  write_file(checkpoint.folder / seal_to_be, text, Draft::Care::durable);
}

void close_checkpoint(const Checkpoint& checkpoint, int keep) {
  const fs::path parent = checkpoint.folder.parent_path();
  const std::error_code error = rename_durably(checkpoint.folder / seal_to_be, checkpoint.folder / seal);
  // On a shared disk, another host may have committed first.
  if (error && !sealed(checkpoint.folder))
    throw Unwritten(fmt::format("cannot commit checkpoint {}: {}", checkpoint.folder.string(), error.message()));
  try {
    write_file(parent / "latest", checkpoint.folder.filename().string() + "\n", Draft::Care::durable);
  } catch (const Unwritten&) {
    take_away(parent / "latest");  // informational only
  }
  const std::vector<Checkpoint> all = all_sealed(parent);
  const auto kept = static_cast<std::size_t>(keep);
  if (all.size() <= kept) return;
  // Spare newer directories: they may still be being written.
  take_away_where(parent, [oldest = all[kept - 1].step](long step) { return step < oldest; });
}

void drop_checkpoint(const Checkpoint& checkpoint) {
  take_away(checkpoint.folder);
}

void forget_later(const Checkpoint& checkpoint) {
  take_away_where(checkpoint.folder.parent_path(), [&](long step) { return step > checkpoint.step; });
}

std::vector<Checkpoint> sealed_checkpoints(const fs::path& path) {
  if (const auto here = sealed(path)) return {*here};
  std::vector<Checkpoint> found = all_sealed(parent_of(path));
  if (found.empty()) {
    reject_old_format(path);
    std::error_code ignored;
    for (const auto& entry : fs::directory_iterator(parent_of(path), ignored)) reject_old_format(entry.path());
  }
  return found;
}

std::optional<Checkpoint> newest_checkpoint(const fs::path& path) {
  const std::vector<Checkpoint> all = sealed_checkpoints(path);
  if (all.empty()) return std::nullopt;
  return all.front();
}

Checkpoint find_checkpoint(const fs::path& path) {
  if (const auto newest = newest_checkpoint(path)) return *newest;
  fail<ErrorKind::io>("{} contains no complete checkpoint; pass --resume the output directory of a run that saved one", path.string());
}

std::optional<Recipe> recipe_before(const Checkpoint& checkpoint, const Recipe& now) {
  if (!fs::exists(checkpoint.recipe())) return std::nullopt;  // older format; loading the state reports it
  Recipe before = load_recipe(checkpoint.recipe().string());
  if (differing_keys(before, now).empty()) return std::nullopt;
  return before;
}

void read_replica(const Checkpoint& checkpoint, int rank, Vec x, Vec carried) {
  double mass = 1;
  load_state(checkpoint, rank, [&](Archive& archive) {
    archive.buffer("parameters", x);
    archive.scalar("mass", mass);
    if (!carried.empty()) archive.buffer("carried", carried);
  });
  for (float& value : x) value = static_cast<float>(value / mass);
}

void load_state(const Checkpoint& checkpoint, int rank, const State& state) {
  try {
    read_state(checkpoint.state(rank), state);
  } catch (const Error& error) {
    for (const Checkpoint& other : all_sealed(checkpoint.folder.parent_path())) {
      if (other.step >= checkpoint.step) continue;
      fail<ErrorKind::io>("{}; the checkpoint before it is {}", error.what(), other.folder.string());
    }
    throw;
  }
}

std::optional<Checkpoint> common_checkpoint(World& world, const fs::path& path) {
  if (world.simulated()) return newest_checkpoint(path);
  world.meet({{"resume", "from a checkpoint"}});
  std::vector<Checkpoint> mine = sealed_checkpoints(path);
  double newest_here = mine.empty() ? none : only_others;
  std::erase_if(mine, [&](const Checkpoint& one) {
    return one.fits(world.nodes()) && !fs::exists(one.state(world.first()));
  });
  if (!mine.empty()) newest_here = 1 + static_cast<double>(mine.front().step);
  const std::vector<long> steps = steps_of_first(world, mine);
  const auto with_step = [&](long step) {
    return std::find_if(mine.begin(), mine.end(), [&](const Checkpoint& one) { return one.step == step; });
  };
  // Sum over all ranks: one availability flag per candidate step, then each rank's newest checkpoint.
  const std::vector<double> heard = sum_over_ranks(world, [&](std::size_t rank) {
    std::vector<double> said(steps.size() + static_cast<std::size_t>(world.nodes()));
    for (std::size_t k = 0; k < steps.size(); ++k) said[k] = with_step(steps[k]) == mine.end() ? 0 : 1;
    said[steps.size() + rank] = newest_here;
    return said;
  });
  for (std::size_t k = 0; k < steps.size(); ++k) {
    if (heard[k] == world.nodes()) return *with_step(steps[k]);
  }
  const auto newest = std::span(heard).subspan(steps.size());
  if (std::count(newest.begin(), newest.end(), none) < std::ssize(newest)) refuse(path, newest);
  return std::nullopt;
}

std::optional<Checkpoint> resumed_checkpoint(World& world, const fs::path& resume, const fs::path& folder) {
  if (resume.empty()) return std::nullopt;
  if (resume == "auto") return common_checkpoint(world, folder);
  const auto common = common_checkpoint(world, resume);
  return common ? common : find_checkpoint(resume);  // throws a descriptive error
}

fs::path fresh_folder(const fs::path& parent, const std::string& name) {
  make(parent);
  for (int number = 1;; ++number) {
    auto path = parent / fmt::format("{}-{}", name, number);
    std::error_code error;
    if (fs::create_directory(path, error)) return path;
    if (error)
      fail<ErrorKind::io>("cannot create {}: {}; choose another directory with --out", path.string(), error.message());
  }
}

fs::path given_folder(const fs::path& path, Earlier earlier) {
  make(path);
  if (earlier == Earlier::go_on) {
    take_away_cut_drafts(path);
    return path;
  }
  if (earlier == Earlier::write_over) {
    std::error_code ignored;  // a real failure surfaces on the next write
    fs::remove_all(path / "checkpoints", ignored);
    return path;
  }
  const bool resumable = newest_checkpoint(path).has_value();
  for (const char* finished : {"run.jsonl", "summary.json"}) {
    if (!fs::exists(path / finished)) continue;
    fail(
        "{} already contains a finished run ({}); choose another directory with --out, or pass --force to overwrite it{}",
        path.string(), finished, resumable ? ", or --resume auto to continue it" : "");
  }
  if (resumable) {
    fail("{} contains checkpoints of an unfinished run; pass --resume auto to continue it or --force to start over",
         path.string());
  }
  return path;
}

}  // namespace tacit
