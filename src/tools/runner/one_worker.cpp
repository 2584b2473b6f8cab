#include "runner/one_worker.h"

#include "base/error.h"
#include "simulator/backends.h"

namespace tacit {
namespace {

// Gives fewer nodes the batches of all shards in turn. Sharding for fewer nodes would not be equivalent,
// because synthetic tasks generate data per node: they would have fewer samples, or a different optimum.
class InterleavedShards final : public ShardedTask {
 public:
  InterleavedShards(const ShardedTask& shards, int count, int nodes)
      : shards_(shards), count_(count), nodes_(nodes) {}

  double gradient(const BatchId& batch_id, ConstVec x, Vec gradient,
                  const Workspace& workspace) const override {
    const long index = batch_id.step * batch_id.nodes + batch_id.node;
    return shards_.gradient({static_cast<int>(index % count_), count_, index / count_, batch_id.key}, x,
                            gradient, workspace);
  }
  Score evaluate(ConstVec x, int part, int parts, const Workspace& workspace) const override {
    return shards_.evaluate(x, part, parts, workspace);
  }
  ConstVec optimum() const override { return shards_.optimum(); }
  long batch_size() const override { return shards_.batch_size(); }
  long steps_per_epoch() const override { return count_ * shards_.steps_per_epoch() / nodes_; }

 private:
  const ShardedTask& shards_;
  const int count_, nodes_;
};

}  // namespace

Workload redistribute(const Workload& cluster, int nodes, long seed) {
  const ParsedSpec& backend = cluster.backend_spec;
  if (backend.name != "threads" && (backend.name != "sim" || backends().has_argument(backend, "replay")))
    fail("{} needs the backend threads, or sim without replay; got {}", one_worker, print(backend));
  Workload workload = make_workload(print(cluster.task_spec), print(backend), nodes, seed);
  // A recurrent model must read consecutive batches, and its own shards already hold the whole text.
  if (workload.task->buffers().hidden_state_size == 0)
    workload.shards = std::make_unique<InterleavedShards>(*cluster.shards, cluster.nodes, nodes);
  return workload;
}

}  // namespace tacit
