// A training script's storage as the Node sees it.
#pragma once

#include <memory>
#include <optional>

#include "method/node.h"
#include "session/loop_settings.h"
#include "session/script_progress.h"
#include "session/update_guard.h"

namespace tacit {

// What the current step has done to the script's tensors; see tacit_step_flags.
struct StepEvents {
  bool all_finite = true;  // of all ranks' gradients, if the step has exchanged them
  bool has_new_gradients = false;
  bool was_restored = false;  // this rank's update has been discarded
};

// Forwards to the script's storage, and adds the UpdateGuard.
class GuardedStorage final : public ModelStorage {
 public:
  // The references must outlive the storage.
  struct Context {
    const LoopSettings& settings;
    const MethodConfig& method;
    const Backend& backend;
    const ScriptProgress& progress;
    StepEvents& events;
    std::vector<std::string>& warnings;
  };

  GuardedStorage(ModelStorage& storage, const Context& context) : storage_(storage), context_(context) {}

  // If the storage holds the shared model, makes that the script's model.
  void load_shared_model();
  // Guards the updates that are sent through this engine. `names` are by rank.
  void begin_generation(Engine& engine, const std::vector<std::string>& names);
  // Collective, before each step: repairs corrupt replicas if the last step had an unusable gradient.
  void prepare_step(Replica& replica);
  // Writes the node's gradient to the script's tensors, if the node has fetched it in this step.
  void return_gradient(Buffer gradient);
  // Makes the node read `model` instead of the script's tensors, unless it is null.
  void substitute(const Replica::Snapshot* model) { substitute_ = model; }

  // Returns whether the node has reset the optimizer state since the last call.
  bool take_state_reset() { return std::exchange(state_was_reset_, false); }
  [[nodiscard]] double final_weight() const { return final_weight_; }
  // Returns the checksum of a range of the shared model, or 0 while `auto` averages gradients and so has
  // none.
  [[nodiscard]] std::uint64_t checksum_of(const Node& node, Chunk range);

  void fetch(TensorList tensors, std::size_t first, Buffer to) override;
  void put(TensorList tensors, std::size_t first, Buffer from) override;
  Buffer view(std::size_t first, std::size_t count) override;
  bool is_direct() const override { return storage_.is_direct(); }
  bool runs_passes() const override;
  void run_pass(tacit_pass& pass) override;
  bool runs_operations() const override { return storage_.runs_operations(); }
  bool transfers_vectors() const override { return context_.settings.dense_in_storage; }
  void run_operation(tacit_operation& operation) override;
  void synchronize() override { storage_.synchronize(); }
  int threads() const override { return context_.settings.threads; }
  DType format(std::size_t tensor) const override { return storage_.format(tensor); }
  void report_gradients_finite(bool finite) override;
  bool checks_updates() const override { return guard_.has_value(); }
  bool accepts_update(const UpdateNorm& norm) override;
  bool is_ordinary_update(const UpdateNorm& norm) override { return guard_->is_ordinary(norm); }
  void finish(double weight) override;

 private:
  enum class GradientUse : unsigned char { none, fetched, in_storage };

  void repair(Replica& replica);

  ModelStorage& storage_;
  const Context context_;
  std::optional<UpdateGuard> guard_;
  const Replica::Snapshot* substitute_ = nullptr;
  double final_weight_ = 0;
  GradientUse gradient_use_ = GradientUse::none;  // in this step
  bool needs_repair_ = false;
  bool needs_average_ = false;  // of the shared models
  bool state_was_reset_ = false;
  bool warned_of_no_updates_ = false;
};

}  // namespace tacit
