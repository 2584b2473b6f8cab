#include "session/script_progress.h"

#include <algorithm>
#include <cmath>

namespace tacit {

void ScriptProgress::set_step(long step) {
  if (has_loaded()) {
    set_script_step(step);
  } else if (step != run_.step) {
    run_.averages = 0;
  }
  run_.step = step;
}

void ScriptProgress::set_script_step(long step) {
  script_.step = step;
  state_ = ProgressStage::running;
}

bool ScriptProgress::begin_step(const LoopBatch& batch) {
  // A skipped step may have no learning rate, but schedules and outer steps need the same one on all ranks.
  const double lr = batch.usable || batch.lr > 0 ? batch.lr : batch_.lr;
  previous_lr_ = batch_.lr > 0 ? batch_.lr : lr;
  batch_ = {lr, batch.loss, batch.usable};
  const bool is_skipped = is_behind();
  script_ = {.step = script_.step + 1};
  if (is_skipped) return false;
  ++batches_;
  run_.averages = 0;
  return true;
}

void ScriptProgress::count_average() {
  if (!skips_average()) run_.averages = script_.averages + 1;
  ++script_.averages;
  has_averaged_ = true;
}

// A membership change can arrive after some ranks have completed an average. The other ranks, including those
// that join, must skip it.
void ScriptProgress::agree_on_averages(Replica& replica, long generation) {
  if (generation == agreed_generation_) return;
  for (const auto& [count] : replica.all_gather(std::array{static_cast<double>(run_.averages)}))
    run_.averages = std::max(run_.averages, std::lround(count));
  agreed_generation_ = generation;
}

}  // namespace tacit
