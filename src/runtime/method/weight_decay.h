#pragma once

#include <span>
#include <vector>

#include "backends/message.h"
#include "base/archive.h"
#include "method/method.h"
#include "private_api/passes.h"

namespace tacit {

// The fraction of each tensor that decoupled weight decay removes between two rounds.
//
// Decay must be neither scaled nor delayed like the rest of an update. So a round takes it out of the update,
// sends the fractions, and multiplies the shared model by their mean. The nodes' own fractions may differ, as
// with LAMB or after a skipped step.
class WeightDecay {
 public:
  // Ignores all steps unless the method scales its updates. The layout must outlive the object.
  WeightDecay(const MethodConfig& method, const Layout& layout);

  // Returns how many scalars accompany a message.
  static std::size_t scalar_count(const MethodConfig& method, const Layout& layout);

  // Adds a step that has multiplied tensor k by 1 - lr * coefficients[k]. An empty list stands for zeros.
  void add_step(double lr, std::span<const double> coefficients);
  // Forgets the steps since the last round.
  void clear();
  // Ends a period. Its fractions become the `scalars`, which hold one bfloat16 per tensor.
  void encode();
  [[nodiscard]] std::span<const double> scalars() const { return sent_; }
  // Averages the ranks' scalars, which follow the message's weight at the index `weight_at`.
  void receive(std::span<const Message> messages, std::size_t weight_at);

  // Returns the argument of a pass, which is valid until the next call.
  [[nodiscard]] std::span<const tacit_weight_decay> ranges(bool applies_mean);

  void serialize(Archive& archive);
  void serialize_round(Archive& archive);

 private:
  const Layout& layout_;
  std::vector<float> own_, mean_, unpacked_;  // by tensor
  std::vector<double> sent_;
  std::vector<tacit_weight_decay> ranges_;
};

}  // namespace tacit
