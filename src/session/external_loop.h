// A program that takes its own batches and makes its own updates, as one node of a run: it stays as it is,
// and all that lies between its steps is the run's.
#pragma once

#include <atomic>
#include <condition_variable>
#include <exception>
#include <functional>
#include <mutex>
#include <optional>
#include <thread>

#include "session/collective_monitor.h"
#include "session/gradient_averager.h"
#include "session/replica.h"
#include "session/run.h"
#include "session/update_guard.h"

namespace tacit {

struct LoopSettings {
  std::string method;  // its name
  Recipe recipe;       // whose `inner` is the program's business
  std::string world;   // one in which every node has a process
  RunOptions options;  // steps: 0 where the program does not know how long it trains
  Layout layout;
  Layout statistics;          // a part for each layer that has running means and variances
  int state = 0;              // vectors of the optimizer's state, for recipes that average or reset it
  long batch = 0, epoch = 0;  // samples a step, steps an epoch; 0: not known
  // Whether the program is to end, asked on its thread while it waits; may be empty.
  std::function<bool()> interrupted = {};
  std::vector<Fact> facts = {};      // more that all processes must hold alike
  bool guard = true;                 // reject non-finite and outsized updates; see UpdateGuard
  bool average_in_backward = false;  // the program calls `average_gradients` if the recipe allows it
};

struct LoopBatch {
  double rate = 0;
  double loss = unknown;  // unknown: the program does not tell
  bool usable = true;     // false: its gradient is not finite, say
};

// The run has a thread of its own, which asks the program for batches and updates. One of the two works at a
// time, so that what they share needs no lock.
class ExternalLoop final : private ModelStorage {
 public:
  // Brings all processes together; the program then has the model of rank 0. Every node of the world has a
  // process; `storage` is called while the program waits in one of these functions. Both outlive this.
  ExternalLoop(const LoopSettings& settings, World& world, ModelStorage& storage);
  // A run that has not been ended is given up, and all others hear of it.
  ~ExternalLoop() override;
  ExternalLoop(const ExternalLoop&) = delete;
  ExternalLoop& operator=(const ExternalLoop&) = delete;

  // Among those who are there. Both are others once members of the job have gone or come, which is when the
  // generation grows.
  [[nodiscard]] int rank() const { return rank_; }
  [[nodiscard]] int size() const { return size_; }
  [[nodiscard]] long generation() const { return generation_; }

  // Any number that tells the batch to come from others, where its loss will not be told.
  void mark(double number);
  // While a batch's gradients are computed: that of this tensor is final and may leave, where the recipe
  // sends gradients in parts over a network that works by itself. Once a step.
  void complete_gradient(std::size_t tensor);
  // Returns whether the program must call `average_gradients` before each step.
  [[nodiscard]] bool averages_gradients() const override { return gradient_format_.has_value(); }
  // Averages the gradients now; see GradientAverager::average. Collective, between steps.
  bool average_gradients(GradientStatus status, std::span<unsigned char> present);
  // Notes that the program has loaded weights. If they have `changed` on any rank, they become the shared
  // model before the next step. Before the first step and after `load` any subset of ranks may call this;
  // otherwise all must.
  void replace_model(bool changed) {
    model_loaded_ = true;
    model_replaced_ = model_replaced_ || changed;
  }
  // A batch has been taken. True: the program now makes its update and calls `end_step`. False: none is to be
  // made, and the step is over.
  bool begin_step(const LoopBatch& batch);
  // Whether, in a step in which gradients were sent, all of them were finite.
  [[nodiscard]] bool all_finite() const { return all_finite_; }
  // Returns whether the current step has replaced the program's gradients.
  [[nodiscard]] bool has_new_gradients() const { return has_new_gradients_; }
  // Returns whether the last step has discarded this rank's update and restored its model.
  [[nodiscard]] bool was_restored() const { return was_restored_; }
  // True where the optimizer's state has been reset.
  bool end_step();
  // The update has been made; the program goes on without its memory until it ends the step.
  void leave_step();

  // The program's parameters and statistics become the average of all nodes'; to be called on all of them in
  // the same step. Its own come back with `restore`.
  void average();
  void restore();
  // All that this node carries from step to step, its parameters among it; between steps.
  void save(const std::filesystem::path& file);
  // On all nodes after the same step. Where one is given another's state, as where only rank 0 has saved, all
  // forget what belongs to a rank alone.
  void load(const std::filesystem::path& file);

  // Whether gradients are ever looked at.
  [[nodiscard]] bool wants_gradients() const { return wants_gradients_; }
  // Whether nodes exchange nothing else.
  [[nodiscard]] bool shares_gradients_only() const { return shares_gradients_only_; }
  // Whether a schedule or a sample goes by losses.
  [[nodiscard]] bool wants_loss() const { return wants_loss_ || shows_loss_; }
  // Vectors of the optimizer's state that are looked at.
  [[nodiscard]] int wants_state() const { return wants_state_; }

  // There are no more batches here: answers the others until all are done. Then the run's summary is known.
  // All ranks hold the same model afterwards.
  const Summary& end();
  // Waits until all ranks exit after the same step without having called `end`. Throws Error, and gives up
  // the run, if a rank trains on, or none makes a step for `timeout_s`.
  void meet_at_exit(double timeout_s);
  // Between steps: this process wants to end before the others, who go on without it if they may. True once
  // they have what it has learnt by then, which takes some steps more.
  bool leave();
  // How the run stood at its last sample, and all warnings so far; only rank 0 is told, others where it
  // began. At any time, also in a step that has been left.
  [[nodiscard]] Summary news() const;
  // How many warnings that are.
  [[nodiscard]] std::size_t warnings() const;

 private:
  enum class Request : unsigned char { batch, update, nothing };  // nothing: the run has ended
  class Adapter;                                                  // what the run takes for task and optimizer
  class SummaryKeeper;

  // The run's thread.
  void live();
  void train();
  void ask(Request request);
  void come_to(long step);
  void tell_program();
  bool wait_for_batch();
  void wait_for_update(Buffer gradient);
  void with_replica(const std::function<void(Replica&)>& body);
  void compare_batches();
  bool repair(bool suspect);
  void warn(std::string text);
  void connect(Engine& engine, State state) override;
  void adapt(Method& method) override;
  Buffer place(std::size_t size) override { return storage_.place(size); }
  void fetch(Role role, std::size_t number, Buffer to) override;
  void fetch_gradient(std::size_t first, Buffer to) override;
  void set_complete(const Complete& complete) override { complete_ = complete; }
  void put(Role role, std::size_t number, Buffer from) override;
  void add_over_shards(std::span<double> numbers) override { storage_.add_over_shards(numbers); }
  void hear(bool finite) override;
  void synchronized(Buffer model) override { replica_->remember(model); }
  UpdateCheck check_update(Buffer model) override;
  bool commit_gradients() override { return averager_->commit(drained_); }
  void set_rebase(const std::function<void()>& rebase) override { rebase_ = rebase; }
  void finish(double weight) override;

  // The program's.
  void hand_over();
  Request next_request();
  void await();
  void advance();
  // Between the gradients of a step and the step itself nodes may have sent different parts of them.
  void expect_no_gradients() const;
  // Then the average is the others' business.
  [[nodiscard]] bool has_left() const {
    return request_ == Request::nothing && summary_.ending == Ending::left;
  }
  // Between two steps, on the run's thread, where the network may be used.
  void run_errand(std::function<void()> errand);

  // Starts a collective call of the program; see CollectiveMonitor. Runs on the run's thread.
  void expect_all_ranks(const std::string& call, const CollectiveMonitor::Limit& limit = {});
  // Returns the error that the other ranks get if this one exits too early.
  [[nodiscard]] std::string exited_early() const;
  void agree_on_model();
  void serialize(Archive& archive, bool shared);

  const LoopSettings settings_;
  World& world_;
  ModelStorage& storage_;
  CollectiveMonitor collectives_{world_};
  Engine* engine_ = nullptr;
  State state_;

  std::mutex handing_over_;
  std::condition_variable handed_over_;
  bool program_works_ = false;
  Request asked_ = Request::batch;  // by the run's thread

  Request request_ = Request::batch;  // that the program is to answer
  bool left_ = false;                 // the step, whose end is still to be awaited
  LoopBatch batch_;
  double rate_before_ = 0;
  std::atomic<int> rank_, size_;
  std::atomic<int> member_;  // this rank's number under its launcher
  std::atomic<long> generation_{1};
  StopFlag stop_;
  long batches_ = 0, steps_ = 0;  // in this run
  long step_ = 0;                 // of the run
  long taken_ = -1;               // steps that the program knows of
  std::uint64_t marks_ = 0;       // of the first batches
  bool has_loaded_ = false;       // another state, perhaps of another step
  bool drained_ = false, given_up_ = false;
  Complete complete_;               // may be empty
  std::vector<bool> are_final_;     // the tensors' gradients, of the batch that is being computed
  std::size_t all_final_from_ = 0;  // tensor
  std::function<void()> errand_;
  bool all_finite_ = true;         // the gradients that were sent in this step
  bool gradient_is_here_ = false;  // in the node's memory, since this step began
  bool state_is_new_ = false;      // of the optimizer

  int wants_state_ = 0;
  bool wants_gradients_ = false, shares_gradients_only_ = false, wants_loss_ = false, shows_loss_ = false;
  bool exchanges_models_ = false, gradients_keep_replicas_equal_ = false;
  std::optional<Number> gradient_format_;  // set if the program calls `average_gradients`

  // Rebuilt with each engine.
  std::optional<Replica> replica_;
  std::optional<UpdateGuard> guard_;
  std::optional<GradientAverager> averager_;
  std::function<void()> rebase_;

  bool step_counted_ = false;  // by a gradient average ahead of it
  bool model_loaded_ = false, model_replaced_ = false;
  bool all_check_model_ = false;  // all ranks ask for replaced weights before their next step
  bool exact_values_ = false;     // fetch parameters without their rounding residual
  bool needs_repair_ = false;     // some rank's gradient was unusable in the last step
  bool warned_of_no_updates_ = false;
  bool has_new_gradients_ = false, was_restored_ = false;
  double final_weight_ = 0;
  bool exiting_ = false;

  mutable std::mutex telling_;
  Summary summary_;  // the run's thread writes it whenever it has a sample
  std::exception_ptr failure_;
  std::thread thread_;
};

}  // namespace tacit
