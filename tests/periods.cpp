#include "periods.h"

#include <gtest/gtest.h>

#include <algorithm>

#include "golden.h"

namespace tacit {
namespace {

// JSON has no NaN and no infinities.
double number(const nlohmann::json& value) {
  return value.is_string() ? std::stod(value.get<std::string>()) : value.get<double>();
}

void expect_same(const nlohmann::json& trace) {
  const auto name = trace.at("schedule").get<std::string>() + ": " + trace.at("name").get<std::string>();
  const long steps = trace.at("steps");
  const auto schedule = schedules().make(trace.at("schedule").get<std::string>());
  const auto state = schedule->start({steps, trace.at("steps_per_epoch")});
  std::vector<long> due;
  auto event = trace.at("observed").begin();
  for (long step = 0; step < steps; ++step) {
    if (state->at(step) == SyncAction::parameters) due.push_back(step);
    for (; event != trace.at("observed").end() && event->at(0) == step; ++event) {
      const double lr = number(event->at(3));
      AverageStats agreed{step, number(event->at(1)), number(event->at(2)), lr, lr};
      if (event->size() > 5) agreed.compute_s = event->at(4), agreed.wait_s = event->at(5);
      if (event->size() > 7) agreed.in_flight_steps = event->at(6);
      state->on_average(agreed);
      ASSERT_EQ(state->period(), event->back().get<long>()) << name << ", after step " << step;
    }
    if (trace.contains("drifts")) state->on_drift(trace["drifts"].at(static_cast<std::size_t>(step)));
  }
  EXPECT_EQ(due, trace.at("due").get<std::vector<long>>()) << name;
}

}  // namespace

void expect_golden_periods(const std::string& section) {
  for (const auto& trace : golden("periods.json", section)) expect_same(trace);
}

std::vector<Average> run_schedule(const std::string& schedule, const Horizon& horizon,
                                  const RoundResultFn& round_result) {
  const auto instance = schedules().make(schedule);
  const auto state = instance->start(horizon);
  std::vector<Average> averages;
  long last = -1;
  for (long step = 0; step < horizon.steps; ++step) {
    if (state->at(step) != SyncAction::parameters) continue;
    state->on_average(round_result(step, step - last));
    averages.push_back({step, step - last, state->period(), state->reason()});
    last = step;
  }
  return averages;
}

std::vector<Average> run_schedule_with_losses(const std::string& schedule, long steps,
                                              const std::vector<double>& losses) {
  std::size_t next = 0;
  return run_schedule(schedule, {.steps = steps}, [&](long step, long /*length*/) {
    return AverageStats{step, losses[std::min(next++, losses.size() - 1)], 0, 0.1};
  });
}

std::vector<long> periods_of(const std::vector<Average>& averages) {
  std::vector<long> result;
  for (const Average& average : averages) result.push_back(average.period);
  return result;
}

}  // namespace tacit
