#include "session/gradient_averager.h"

#include <algorithm>
#include <array>
#include <utility>
#include <vector>

#include "base/error.h"
#include "method/node_buffers.h"

namespace tacit {

GradientAverager::GradientAverager(ModelStorage& storage, Engine& engine, Settings settings)
    : storage_(storage), engine_(engine), settings_(std::move(settings)) {
  const std::size_t size = settings_.layout.size() + settings_.layout.tensors.size();
  buffer_ = buffer_over(engine.memory(size * sizeof(float)), size);
}

bool GradientAverager::average(GradientStatus status, std::span<unsigned char> present) {
  if (skips_step_) return true;
  std::array<double, 2> problems = {status == GradientStatus::outsized ? 1.0 : 0.0,
                                    status == GradientStatus::not_finite ? 1.0 : 0.0};
  storage_.sum_over_shards(problems);
  const Announcement all = announce({.averaging = 1, .outsized = problems[0], .not_finite = problems[1]});
  if (skips_step_) return true;
  if (!is_usable(all, problems[0] + problems[1] > 0)) return false;

  const std::size_t size = settings_.layout.size();
  const Buffer gradient = buffer_.slice(0, size), flags = buffer_.slice(size, buffer_.size - size);
  std::vector<float> values(flags.size, 1);
  std::ranges::copy(present, values.begin());
  storage_.fetch(Role::gradient, 0, gradient);
  engine_.ops().write(values, flags);
  all_reduce(buffer_, {}, settings_.weight);
  storage_.put(Role::gradient, 0, gradient);
  engine_.ops().read(flags, values);
  for (std::size_t tensor = 0; tensor < present.size(); ++tensor)
    present[tensor] = values[tensor] > 0 ? 1 : 0;
  return true;
}

bool GradientAverager::commit(bool out_of_data) {
  while (!skips_step_) {
    const Announcement all = announce({.stepping = out_of_data ? 0.0 : 1.0});
    if (all.averaging == 0 || skips_step_) break;
    if (!is_usable(all, false)) continue;
    engine_.ops().fill(buffer_, 0);
    all_reduce(buffer_, {}, 0);
  }
  settings_.after_change = false;
  return !std::exchange(skips_step_, false);
}

GradientAverager::Announcement GradientAverager::announce(const Announcement& own) {
  std::array counts = {own.averaging, own.stepping, own.outsized, own.not_finite};
  all_reduce({}, counts, 1);
  const Announcement all{counts[0], counts[1], counts[2], counts[3]};
  if (all.averaging == 0 || all.stepping == 0) return all;
  if (!settings_.after_change) {
    fail(
        "ranks ran different numbers of backward passes in one step: {} called step() while {} still "
        "averaged gradients. When accumulating gradients, run all backward passes but the last inside "
        "no_sync()",
        all.stepping, all.averaging);
  }
  skips_step_ = true;
  return all;
}

// A large gradient of an intact model is left for the script to clip.
bool GradientAverager::is_usable(const Announcement& all, bool suspect) const {
  if (all.outsized + all.not_finite == 0) return true;
  const bool was_corrupt = settings_.repair(suspect);
  return !was_corrupt && all.not_finite == 0;
}

// The step's own round uses Channel::gradients. This one is free, because no gradients are sent early.
void GradientAverager::all_reduce(Buffer buffer, std::span<double> scalars, double weight) {
  const DType format = buffer.size > 0 ? settings_.format : DType::float32;
  if (format != DType::float32) engine_.ops().round(buffer, format);
  engine_
      .all_reduce(
          {Channel::early_gradients, ++round_, buffer, scalars, {0, 1, engine_.size()}, weight, format})
      .finish();
}

}  // namespace tacit
