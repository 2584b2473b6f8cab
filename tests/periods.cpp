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
  auto news = trace.at("observed").begin();
  for (long step = 0; step < steps; ++step) {
    if (state->at(step) == Due::everything) due.push_back(step);
    for (; news != trace.at("observed").end() && news->at(0) == step; ++news) {
      const double rate = number(news->at(3));
      Agreed agreed{step, number(news->at(1)), number(news->at(2)), rate, rate};
      if (news->size() > 5) agreed.computed_s = news->at(4), agreed.waited_s = news->at(5);
      if (news->size() > 7) agreed.flown = news->at(6);
      state->learn(agreed);
      ASSERT_EQ(state->period(), news->back().get<long>()) << name << ", after step " << step;
    }
    if (trace.contains("drifts")) state->hear({trace["drifts"].at(static_cast<std::size_t>(step))});
  }
  EXPECT_EQ(due, trace.at("due").get<std::vector<long>>()) << name;
}

}  // namespace

void expect_golden_periods(const std::string& section) {
  for (const auto& trace : golden("periods.json", section)) expect_same(trace);
}

std::vector<Average> play(const std::string& schedule, const Horizon& horizon, const Tell& tell) {
  const auto made = schedules().make(schedule);
  const auto state = made->start(horizon);
  std::vector<Average> averages;
  long last = -1;
  for (long step = 0; step < horizon.steps; ++step) {
    if (state->at(step) != Due::everything) continue;
    state->learn(tell(step, step - last));
    averages.push_back({step, step - last, state->period(), state->reason()});
    last = step;
  }
  return averages;
}

std::vector<Average> play_losses(const std::string& schedule, long steps, const std::vector<double>& losses) {
  std::size_t next = 0;
  return play(schedule, {.steps = steps}, [&](long step, long /*length*/) {
    return Agreed{step, losses[std::min(next++, losses.size() - 1)], 0, 0.1};
  });
}

std::vector<long> periods_of(const std::vector<Average>& averages) {
  std::vector<long> result;
  for (const Average& average : averages) result.push_back(average.period);
  return result;
}

}  // namespace tacit
