#include "launcher/launch.h"

#include <algorithm>
#include <csignal>

#include "base/system.h"
#include "launcher/ranks.h"

namespace tacit::launch {
namespace {

class Launcher {
 public:
  Launcher(const LaunchSettings& settings, tcp::Gateway& gateway, const std::string& name)
      : settings_(settings), gateway_(gateway), name_(name) {}

  int run() {
    std::optional<Ranks::Failure> failure;
    for (int restarts = 0;; ++restarts) {
      std::optional<tcp::Roster> roster;
      try {
        roster = await_start(restarts);
      } catch (const RuntimeError& error) {
        if (!failure) throw;
        output_.log(error.what());
        offer_recovery();
        return finish(failure->code);
      }
      if (stop_signal_ != 0) return finish(128 + stop_signal_);
      failure = run_ranks(*roster);
      if (handle_signals(nullptr)) {
        if (restarts > 0) repeat_recovery();  // the user may be ending a series of failures
        return finish(failure ? failure->code : 128 + stop_signal_);
      }
      if (!failure) return finish(0);
      const int max_restarts = roster->options.max_restarts;
      // A machine that has spent its restarts on rejoining an elastic job still takes part in the next start.
      const int spent = std::min(restarts, roster->machine(0).restarts);
      const tcp::Gateway::LaunchState state = poll_gateway();
      if (state.has_conflict) {
        constexpr int error_code = 2;  // as if the conflict had been reported before the ranks started
        output_.log(state.stop.value_or(""));
        return finish(error_code);
      }
      const bool is_final =
          failure->is_permanent || spent == max_restarts || state.stop || state.is_restart_forbidden;
      if (is_final) {
        repeat_recovery();
        return finish(failure->code);
      }
      if (!settings_.is_first && !state.is_restart_planned) offer_recovery();
      output_.log(restarts < max_restarts
                      ? fmt::format("restarting (restart {} of {})", restarts + 1, max_restarts)
                      : "this machine has no restarts left, and waits in case the whole job restarts");
      if (roster->own == 0 && roster->options.machines > 1 && !state.is_restart_planned)
        output_.log("waiting for the other machines. If one has stopped, rerun its command");
    }
  }

 private:
  // Returns early if the user stops the launcher.
  std::optional<tcp::Roster> await_start(int restarts) {
    while (!output_.empty() && !handle_signals(nullptr))
      wait_for({&signals_}, {&output_.out, &output_.err}, 1);
    gateway_.apply(settings_.ranks, restarts);
    const auto has_ended = [this](const tcp::Gateway::LaunchState& state) {
      if (!state.is_invited && !settings_.is_first) offer_recovery();
      output_.err.flush();
      return handle_signals(nullptr) || state.roster;
    };
    return gateway_.await(has_ended).roster;
  }

  // Every machine but the first calls this after any failure, because it may take minutes to notice that
  // the first is lost.
  void offer_recovery() {
    const std::string checkpoint = gateway_.poll().checkpoint;
    if (checkpoint.empty() || std::exchange(offered_checkpoint_, checkpoint) == checkpoint) return;
    output_.log(fmt::format("the mirror has the checkpoint of {}. {}", checkpoint, settings_.recovery_hint));
  }

  // Ends the output with the commands, which the script's errors may have buried.
  void repeat_recovery() {
    offered_checkpoint_.clear();
    offer_recovery();
  }

  // Returns the failure, if there is one.
  std::optional<Ranks::Failure> run_ranks(const tcp::Roster& roster) {
    Ranks ranks(settings_, roster, machine_variables(settings_, roster, name_), output_);
    supervise(ranks, /*is_elastic=*/roster.options.min_ranks > 0);
    if (const std::string summary = gateway_.poll().summary; !summary.empty()) output_.log(summary);
    std::optional<Ranks::Failure> failure = ranks.failure();
    if (stop_signal_ != 0) {
      gateway_.report_end(fmt::format("machine {} ({}) has been stopped", roster.own, host_name()));
      return failure;
    }
    if (ranks.are_all_lost()) failure = {ranks.last_code(), "all ranks of a machine have been lost"};
    gateway_.report_end(failure ? failure->description : "");
    if (ranks.are_all_lost()) serve_others(never);  // they may need this gateway for as long as they train
    if (failure) return failure;
    constexpr double last_messages_s = 15;
    serve_others(last_messages_s);
    const std::string late_failure = gateway_.poll().failure;
    if (roster.own > 0 || late_failure.empty()) return std::nullopt;
    output_.log(late_failure);
    return Ranks::Failure{.code = 1, .description = late_failure, .is_permanent = true};
  }

  void supervise(Ranks& ranks, bool is_elastic) {
    // A script notices another machine's failure at its next step or collective, and may be saving until
    // then.
    constexpr double saving_s = 600;
    double remote_failure_s = never;
    while (ranks.are_running()) {
      ranks.advance(signals_);
      handle_signals(&ranks);
      const tcp::Gateway::LaunchState state = poll_gateway();
      if (state.is_restart_planned || state.has_conflict) ranks.expect_failure();
      if (state.has_conflict) ranks.signal(SIGKILL);  // the script has not begun
      if (!ranks.are_running()) break;
      const double now_s = monotonic_seconds();
      if (!state.failure.empty()) remote_failure_s = std::min(remote_failure_s, now_s);
      if (now_s >= remote_failure_s + (state.have_ranks_joined ? saving_s : 0))
        ranks.fail({1, state.failure});
      if (!is_elastic && !state.stop.value_or("").empty()) ranks.fail({1, *state.stop});
      if (const auto failure = ranks.failure()) gateway_.report_end(failure->description);
    }
  }

  // Waits until the other machines no longer need the first one, and this one's last messages have left.
  void serve_others(double seconds) {
    constexpr double poll_s = 0.02, drain_s = 3;
    const double until_s = monotonic_seconds() + seconds;
    while (poll_gateway().has_running_machines && !handle_signals(nullptr) && monotonic_seconds() < until_s)
      wait_for({&signals_}, {&output_.out, &output_.err}, poll_s);
    gateway_.drain(drain_s);
  }

  tcp::Gateway::LaunchState poll_gateway() {
    tcp::Gateway::LaunchState state = gateway_.poll();
    for (const std::string& notice : state.notices) output_.log(notice);
    return state;
  }

  // Returns whether the user has asked the launcher to stop.
  bool handle_signals(Ranks* ranks) {
    const auto pass_on = [ranks](int number) {
      if (ranks != nullptr) ranks->signal(number);
    };
    while (const int number = next_signal(signals_)) {
      if (number == SIGUSR1 || number == SIGUSR2) {
        pass_on(number);
      } else if (number == SIGTSTP) {  // Ctrl-Z reaches only the launcher
        pass_on(SIGSTOP);
        kill(getpid(), SIGSTOP);
        pass_on(SIGCONT);
      } else {
        if (stop_signal_ == 0) stop_signal_ = number;
        if (ranks != nullptr) ranks->stop(number);
      }
    }
    return stop_signal_ != 0;
  }

  int finish(int code) {
    gateway_.stop(code == 0 ? "" : "the first machine has stopped the job");
    return code;
  }

  const LaunchSettings& settings_;
  tcp::Gateway& gateway_;
  const std::string& name_;
  const BufferedDescriptor signals_ =
      catch_signals({SIGINT, SIGTERM, SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2, SIGTSTP});
  Output output_{signals_};
  int stop_signal_ = 0;
  std::string offered_checkpoint_;
};

}  // namespace

int launch(const LaunchSettings& settings, tcp::Gateway& gateway, const std::string& name) {
  try {
    return Launcher(settings, gateway, name).run();
  } catch (const RuntimeError& error) {
    gateway.stop(fmt::format("the first machine has stopped the job: {}", error.what()));
    throw;
  }
}

}  // namespace tacit::launch
