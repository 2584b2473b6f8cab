#include "method/timetable.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "method/node_buffers.h"

namespace tacit {
namespace {

constexpr double votes = 2 * sizeof(double);
constexpr double backwards = 2.0 / 3;  // fraction of a step's computation spent in the backward pass

}  // namespace

Timetable::Timetable(const Method& method, const Layout& layout, const TimetableSettings& settings)
    : method_(method),
      layout_(layout),
      settings_(settings),
      fragments_(cut(layout, method.recipe.fragments)),
      dense_(static_cast<double>(layout.size() * sizeof(float))),
      gradient_scalars_(static_cast<double>(method.gradient_scalars() * sizeof(double))),
      round_schedule_(method, settings.horizon) {}

// Adds an all-reduce with a codec. Messages that cannot be summed are gathered, in two passes if sliced.
void Timetable::add_mean(std::vector<Meeting>& meetings, const Codec& codec, const Layout& layout,
                         Meeting like) const {
  const bool gathers = !codec.element_type() && !codec.summable();
  if (gathers) like.beside += sizeof(double);  // the weight
  if (in_slices(codec, like.members, like.in_flight)) {
    like.way = Meeting::Way::gather;
    like.bytes = 0;
    for (const Fragment& slice : cut(layout, like.members))
      like.bytes += static_cast<double>(codec.bytes(slice.layout)) / like.members;
    meetings.push_back(like);
    like.beside = 0;
    like.follows = true;
    meetings.push_back(like);
    return;
  }
  like.way = gathers ? Meeting::Way::gather : Meeting::Way::mean;
  like.bytes = static_cast<double>(codec.bytes(layout)) / codec.passes();
  for (int pass = 0; pass < codec.passes(); ++pass) {
    meetings.push_back(like);
    like.beside = 0;
  }
}

// Adds one all-reduce per gradient bucket, in the order of the backward pass.
void Timetable::add_early(const Codec& codec) {
  const std::size_t parts = (layout_.size() + codec.part() - 1) / codec.part();
  const double whole = static_cast<double>(codec.bytes(layout_)), count = static_cast<double>(parts);
  for (std::size_t k = 1; k <= parts; ++k) {
    Meeting part{.bytes = whole / count, .members = settings_.horizon.nodes};
    part.ahead = backwards * (1 - static_cast<double>(k) / count);
    if (k == parts) part.beside = gradient_scalars_;
    now_.gradients.push_back(part);
  }
}

void Timetable::add_gradients(Due due) {
  const int nodes = settings_.horizon.nodes, group = static_cast<int>(method_.recipe.groups);
  if (method_.shares_gradients() || due == Due::gradients) {
    const Codec& codec = method_.gradient_codec(due);
    if (settings_.early && method_.shares_gradients() && codec.part() > 0) return add_early(codec);
    add_mean(now_.gradients, codec, layout_, {.beside = gradient_scalars_, .members = nodes});
  } else if (group > 1) {
    add_mean(now_.gradients, *method_.exact, layout_, {.beside = gradient_scalars_, .members = group});
  }
}

void Timetable::add_average(const StepRounds& rounds) {
  const int nodes = settings_.horizon.nodes;
  const Codec& codec = rounds.due == Due::exact ? *method_.exact : *method_.global_codec;
  add_mean(now_.models, codec, fragments_[rounds.fragment].layout,
           {.beside = static_cast<double>(method_.average_scalars() * sizeof(double)),
            .members = nodes,
            .in_flight = method_.recipe.lag > 0});
  const int momenta = method_.momentum == Momentum::average ? method_.inner->buffers() : 0;
  if (momenta > 0) now_.models.push_back({.bytes = momenta * dense_, .members = nodes});
}

void Timetable::add_gossip(long step) {
  Meeting meeting{.way = Meeting::Way::gossip, .bytes = static_cast<double>(method_.codec->bytes(layout_))};
  if (settings_.mass) meeting.beside = sizeof(double);
  meeting.round = graph_round(method_.recipe, step);
  now_.models.push_back(meeting);
  if (method_.correct != Correct::tracking) return;
  meeting.bytes = dense_;
  meeting.beside = 0;
  now_.models.push_back(meeting);
}

// Computes the times that AveragingRound::send() would report.
void Timetable::read(const Clocks& clocks, long step) {
  const double computed_s = clocks.computed_s - then_.computed_s;
  told_ = {computed_s / static_cast<double>(step - std::exchange(read_, step)),
           clocks.waited_s - then_.waited_s, std::exchange(wait_share_, 0)};
  then_ = clocks;
}

// Updates schedules that depend on the learning rate or on timing.
void Timetable::learn(long step) {
  if (method_.schedule->adapts() && !method_.schedule->wants_times()) return;
  const Horizon& horizon = settings_.horizon;
  const double before = step > 0 ? method_.rate(step - 1, horizon) : 0;
  round_schedule_.observe(step, told_.wait_share);
  round_schedule_.learn({step, std::nan(""), std::nan(""), method_.rate(step, horizon), before,
                         told_.computed_s, told_.waited_s});
}

const Meetings& Timetable::at(long step, const Clocks& clocks) {
  now_ = {std::move(now_.gradients), false, std::move(now_.models)};
  now_.gradients.clear();
  now_.models.clear();
  const StepRounds rounds = round_schedule_.at(step);
  if (std::exchange(timed_, rounds.timed())) wait_share_ = clocks.wait_share;
  add_gradients(rounds.due);
  if (method_.shares_gradients() || rounds.due == Due::gradients)
    round_schedule_.observe(step, std::exchange(wait_share_, 0));
  now_.lands = rounds.lands;
  if (rounds.lands && average_flies_) learn(step);
  if (rounds.opens == Opens::average) {
    read(clocks, step);
    add_average(rounds);
  }
  if (rounds.opens == Opens::gossip) add_gossip(step);
  if (rounds.opens != Opens::nothing) average_flies_ = rounds.opens == Opens::average;
  if (rounds.opens == Opens::average && !rounds.flies) learn(step);
  for (Meeting& meeting : now_.models) meeting.in_flight = rounds.flies;
  const bool votes_now = method_.heard_by_all()
                             ? method_.schedule->watches_drift() && rounds.opens != Opens::average
                             : (step + 1) % method_.recipe.stop_check_every == 0;
  if (votes_now) now_.models.push_back({.beside = votes, .members = settings_.horizon.nodes});
  return now_;
}

const Meetings& Timetable::end() {
  now_ = {};
  const StepRounds rounds = round_schedule_.end();
  now_.lands = rounds.lands;
  if (rounds.opens == Opens::average) add_average(rounds);
  return now_;
}

namespace {

constexpr long most_steps = 2000;  // covers every fixed period; adaptive ones cannot be predicted anyway

// Returns the mean number of messages that a node sends in a gossip round.
double speaks_to(const Graph& graph, int nodes, long round) {
  Neighbours peers;
  double sent = 0;
  for (int me = 0; me < nodes; ++me) {
    graph.at(round, me, peers);
    sent += static_cast<double>(peers.to.size());
  }
  return sent / nodes;
}

void add(Footprint& cost, const Meeting& meeting, const Graph& graph, int seats) {
  const double others = meeting.members - 1;
  double messages = others, bytes = others * meeting.bytes;
  if (meeting.way == Meeting::Way::mean) {  // reduce-scatter, then all-gather
    messages = 2 * others;
    bytes = 2 * others / meeting.members * meeting.bytes;
  } else if (meeting.way == Meeting::Way::gossip) {
    messages = speaks_to(graph, seats, meeting.round);
    bytes = messages * meeting.bytes;
  }
  cost.messages_per_step += messages;
  cost.bytes_per_step += bytes;
}

}  // namespace

Footprint footprint(const Method& method, const Layout& layout, int nodes, const Horizon& horizon) {
  const int seats = nodes / static_cast<int>(method.recipe.groups);
  const auto graph = method.topology->on(seats);
  const bool mass = graph->stochasticity() == Stochasticity::columns;
  Footprint result;
  for (const std::string& name : buffer_names(method, {.mass = mass})) {
    result.buffers.emplace_back(name, layout.size() * sizeof(float));
    result.bytes += result.buffers.back().second;
  }
  result.period = RoundSchedule(method, horizon).period();

  Timetable timetable(method, layout, {{horizon.steps, horizon.steps_per_epoch, nodes}, mass});
  const long steps = std::clamp(horizon.steps, 1L, most_steps);
  for (long step = 0; step < steps; ++step) {
    const Meetings& meetings = timetable.at(step);
    const auto& models = meetings.models;
    result.averaged +=
        !models.empty() && models[0].way != Meeting::Way::gossip && models[0].bytes > 0 ? 1 : 0;
    for (const auto* kind : {&meetings.gradients, &meetings.models}) {
      for (const Meeting& meeting : *kind) {
        if (meeting.bytes > 0) add(result, meeting, *graph, seats);
      }
    }
  }
  result.messages_per_step /= static_cast<double>(steps);
  result.bytes_per_step /= static_cast<double>(steps);
  result.averaged /= static_cast<double>(steps * method.recipe.fragments);
  return result;
}

}  // namespace tacit
