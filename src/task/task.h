// What is learnt. Tasks are shared by all nodes and threads and keep no state of their own.
#pragma once

#include <memory>
#include <optional>
#include <span>
#include <string>

#include "base/key.h"
#include "base/shelf.h"
#include "math/buffer.h"
#include "method/task_traits.h"
#include "network/network.h"

namespace tacit {

// Where a batch is drawn: it is a pure function of this.
struct Place {
  int node = 0;
  int nodes = 1;
  long step = 0;
  Key key{0};  // of the run, already at this node and step
};

// Sums over the part of the evaluation set that one node looked at.
struct Score {
  double loss = 0;
  double correct = 0;  // stays 0 where the task has no accuracy
  double count = 0;
};

// Memory that a work finds beside the model.
struct Workspace {
  // Of the thread: zero at first, then as the last call for any node left it: good for hints, not for state.
  std::span<std::byte> scratch;
  Vec carried = {};                    // of the node, as its last batch left it; as much as the task asks for
  const Complete* complete = nullptr;  // to be told of the gradient, by tasks that can
};

// Data laid out for a number of nodes. Everything is const: many threads call it at once.
class Work {
 public:
  virtual ~Work() = default;
  // The loss of this place's batch at x; writes the gradient.
  virtual double gradient(const Place& at, ConstVec x, Vec gradient, const Workspace& workspace) const = 0;
  // False once this node's data has run out (it then answers with weight zero until all are done).
  [[nodiscard]] virtual bool ready(int /*node*/, long /*step*/) const { return true; }
  // Part `part` of `parts` of the evaluation of a model; running statistics are the nodes' average.
  [[nodiscard]] virtual Score score(ConstVec x, int part, int parts, const Workspace& workspace) const = 0;
  // The exact minimiser where it is known, laid out like x; otherwise empty.
  [[nodiscard]] virtual ConstVec optimum() const { return {}; }
  // Samples (of text: words) of a batch; 0: not known.
  [[nodiscard]] virtual long batch_size() const { return 0; }
  // How many batches this node learns from in a step.
  [[nodiscard]] virtual int batches(int /*node*/) const { return 1; }
  // Steps an epoch takes; 0: the task has no epochs.
  [[nodiscard]] virtual long steps_per_epoch() const { return 0; }
};

class Task {
 public:
  virtual ~Task() = default;
  [[nodiscard]] virtual Layout layout() const = 0;
  // Every node starts from the same x.
  virtual void start(Key key, Vec x) const = 0;
  // Makes or reads the data for `nodes` nodes; throws Error for data that cannot be used.
  [[nodiscard]] virtual std::unique_ptr<Work> on(int nodes, Key key) const = 0;
  // The same after some have gone or come: for these, by rank, each with the number that it had at first.
  [[nodiscard]] virtual std::unique_ptr<Work> on_members(std::span<const int> members, Key key) const {
    return on(static_cast<int>(members.size()), key);
  }
  // Independent repetitions stacked into one vector, each `layout().size() / copies()` long.
  [[nodiscard]] virtual int copies() const { return 1; }
  [[nodiscard]] virtual bool has_accuracy() const { return false; }
  // Whether the loss is that of the next word, so that its exponential is a perplexity.
  [[nodiscard]] virtual bool reads_text() const { return false; }
  // Whether all nodes draw from the same distribution.
  [[nodiscard]] virtual bool alike() const { return true; }
  // Whether batches tell what of a gradient is final while the rest is computed.
  [[nodiscard]] virtual bool tells_gradients() const { return false; }
  // What a user should know of how this machine computes it; empty: nothing.
  [[nodiscard]] virtual std::string warns() const { return {}; }
  // What each node carries from step to step beside the model.
  [[nodiscard]] virtual Carried carried() const { return {}; }
  // Bytes of scratch memory that `gradient` and `score` want.
  [[nodiscard]] virtual std::size_t scratch() const { return 0; }

  [[nodiscard]] TaskTraits traits() const { return TaskTraits(layout(), copies(), alike()); }
};

const Shelf<Task>& tasks();

}  // namespace tacit
