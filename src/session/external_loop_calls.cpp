// What a program may ask of an ExternalLoop between two steps.
#include <algorithm>
#include <array>
#include <utility>

#include "base/error.h"
#include "method/node_buffers.h"
#include "session/external_loop.h"
#include "session/state_file.h"

namespace tacit {

void ExternalLoop::expect_all_ranks(const std::string& call, const CollectiveMonitor::Limit& limit) {
  const auto sum = [this](std::span<double> values) { replica_->all_reduce({}, values); };
  collectives_.expect_all_ranks(call, taken_, sum, limit);
}

void ExternalLoop::expect_no_gradients() const {
  if (!are_final_.empty()) fail<ErrorKind::call_order>("gradients of the next step may have left already; do this after the step");
}

void ExternalLoop::run_errand(std::function<void()> errand) {
  if (request_ != Request::batch) fail<ErrorKind::call_order>("this must be called between steps, before end()");
  std::exception_ptr wrong;  // the program's own mistakes do not end the run
  errand_ = [&] {
    try {
      errand();
    } catch (const Regroup&) {
      throw;
    } catch (...) {
      wrong = std::current_exception();
    }
  };
  advance();
  if (wrong) std::rethrow_exception(wrong);
}

// A joining rank skips collectives until it has reached the others' step: they have completed them before.
bool ExternalLoop::average_gradients(GradientStatus status, std::span<unsigned char> present) {
  if (!averages_gradients()) fail<ErrorKind::call_order>("this session averages gradients in the step; see tacit_get_gradient_mode");
  agree_on_model();
  bool usable = true;
  run_errand([&] {
    if (taken_ < step_) return;
    // A rank that blocks here has moved past the previous step.
    if (!std::exchange(step_counted_, true)) collectives_.count_step();
    usable = averager_->average(status, present);
  });
  return usable;
}

// Without this, replaced weights would count as one huge update, or stay different between ranks.
void ExternalLoop::agree_on_model() {
  const bool replaced = std::exchange(model_replaced_, false);
  const bool all_check = std::exchange(all_check_model_, false);
  if (!std::exchange(model_loaded_, false) && !all_check) return;
  const long generation = generation_;
  run_errand([&] {
    if (taken_ < step_) return;
    if (world_.generation() != generation) {
      if (replaced) fail("the membership changed while weights were loaded; load them again on all ranks");
      return;
    }
    expect_all_ranks(all_check ? "the first step" : "model.load_state_dict()");
    const auto ranks = replica_->all_gather(std::array{replaced ? 1.0 : 0.0});
    const auto source = std::ranges::find(ranks, std::array{1.0});
    if (source == ranks.end()) return;
    replica_->forget_reference();
    replica_->broadcast(static_cast<int>(source - ranks.begin()));
    rebase_();
  });
}

// `shared`: the state is another rank's, so its rank-specific parts are reset.
void ExternalLoop::serialize(Archive& archive, bool shared) {
  Shared shared_part(archive);
  exact_values_ = true;
  try {
    state_(shared ? shared_part : archive);
  } catch (...) {
    exact_values_ = false;
    throw;
  }
  exact_values_ = false;
  replica_->serialize(archive);
}

void ExternalLoop::save(const std::filesystem::path& file) {
  run_errand([&] {
    write_state(file, [this](Archive& archive) {
      int rank = engine_->rank(), size = engine_->size();
      archive.scalar("rank", rank);
      archive.scalar("ranks", size);
      serialize(archive, false);
    });
  });
}

// No rank changes its state unless all ranks could read theirs.
void ExternalLoop::load(const std::filesystem::path& file) {
  expect_no_gradients();
  enum Field : std::size_t { unreadable, foreign };
  bool has_voted = false;
  const auto vote = [&](bool is_unreadable, bool is_foreign) {
    has_voted = true;
    expect_all_ranks("load_state_dict()");
    return replica_->all_gather(std::array{is_unreadable ? 1.0 : 0.0, is_foreign ? 1.0 : 0.0});
  };
  const State load = [&](Archive& archive) {
    int rank = 0, size = 0;
    archive.scalar("rank", rank);
    archive.scalar("ranks", size);
    if (taken_ < step_) return;  // what the others have is newer
    const auto votes = vote(false, rank != engine_->rank() || size != engine_->size());
    for (std::size_t other = 0; other < votes.size(); ++other) {
      if (votes[other][unreadable] > 0)
        fail("rank {} could not read its state, so no rank has loaded one", world_.members()[other]);
    }
    serialize(archive, std::ranges::any_of(votes, [](const auto& one) { return one[foreign] > 0; }));
    all_check_model_ = true;
  };
  run_errand([&] {
    try {
      read_state(file, load);
      has_loaded_ = true;
      model_loaded_ = model_replaced_ = false;
    } catch (const Regroup&) {
      fail("the membership changed while a state was loaded; load it again on all ranks");
    } catch (const Error&) {
      if (!has_voted && taken_ >= step_) vote(true, false);
      throw;
    }
  });
}

// After the end all ranks hold the average already, and a rank that has left has no part in it.
void ExternalLoop::average() {
  expect_no_gradients();
  if (request_ == Request::nothing && !failure_) return;
  run_errand([&] {
    if (taken_ >= step_) expect_all_ranks("averaged()");
    replica_->snapshot();
    if (taken_ >= step_) replica_->average();
  });
}

void ExternalLoop::restore() {
  if (request_ == Request::nothing && !failure_) return;
  run_errand([&] {
    if (!replica_->has_snapshot())
      fail<ErrorKind::call_order>("restore: the model has not been averaged, so there is nothing to go back to");
    replica_->restore();
  });
}

void ExternalLoop::meet_at_exit(double timeout_s) {
  exiting_ = true;
  run_errand([&] { expect_all_ranks("exit", {timeout_s, exited_early()}); });
}

std::string ExternalLoop::exited_early() const {
  return fmt::format(
      "rank {} exited or closed its session without calling end(). If it failed, see its output. If it only "
      "ran out of data, call end() there, which serves the other ranks until they finish",
      member_.load());
}

}  // namespace tacit
