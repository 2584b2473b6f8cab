// Gradient averaging at the end of a backward pass, so that a script can clip or inspect the averaged
// gradient before its optimizer step.
#pragma once

#include <functional>
#include <span>

#include "method/node_settings.h"

namespace tacit {

enum class GradientStatus : unsigned char { normal, outsized, not_finite };

// A step has any number of averages and then one `commit`. Each call begins with a small all-reduce in which
// the ranks announce what they are about to do. It lets a rank without data follow the others, and it turns
// unequal numbers of backward passes into an error. Lives as long as one engine.
class GradientAverager {
 public:
  // Collective: checks the models of the ranks that pass `suspect`, and returns whether any was corrupt.
  using Repair = std::function<bool(bool suspect)>;
  struct Settings {
    const Layout& layout;
    DType format;       // element type on the wire
    double weight;      // this rank's weight in the average
    bool after_change;  // a membership change may have interrupted an average on some ranks only
    Repair repair;
  };
  GradientAverager(ModelStorage& storage, Engine& engine, Settings settings);

  // Replaces the script's gradients with their average. `present` has a flag per tensor, or is empty: on
  // entry whether this rank has that gradient, on return whether any rank has. Returns false, and changes
  // nothing, if some rank's gradient is unusable.
  bool average(GradientStatus status, std::span<unsigned char> present);
  // Ends the averages of a step. A rank that is `out_of_data` first takes part in all of them with weight
  // zero. Returns false if the step must be skipped.
  bool commit(bool out_of_data);

 private:
  // The number of ranks that are about to average or to step, and that have each kind of bad gradient.
  struct Announcement {
    double averaging = 0, stepping = 0, outsized = 0, not_finite = 0;
  };

  Announcement announce(const Announcement& own);
  bool is_usable(const Announcement& all, bool suspect) const;
  void all_reduce(Buffer buffer, std::span<double> scalars, double weight);

  ModelStorage& storage_;
  Engine& engine_;
  Settings settings_;
  Buffer buffer_;  // the gradient, then the presence flags
  long round_ = 0;
  bool skips_step_ = false;
};

}  // namespace tacit
