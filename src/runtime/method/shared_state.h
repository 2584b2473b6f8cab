#pragma once

#include "method/compressed_all_reduce.h"
#include "method/node_buffers.h"
#include "method/round_log.h"

namespace tacit {

// Returns the checksum of a model's elements from `first` on, as tacit_checksum defines it.
std::uint64_t model_checksum(std::size_t first, std::span<const float> values);

// The state that is bitwise identical on all sites of a job, as one vector. It outlives membership changes.
class SharedState {
 public:
  SharedState(std::size_t elements, long long step) : log(elements, step) {}
  virtual ~SharedState() = default;

  // Returns how many consecutive elements belong to one parameter. A round computes them from each other, so
  // they must be copied together.
  [[nodiscard]] virtual std::size_t values_per_parameter() const { return 1; }
  virtual void read(std::size_t first, Buffer to) = 0;
  // Returns the checksum of each chunk of a range. The last chunk may be shorter.
  [[nodiscard]] virtual Checksums checksums(Chunk range, std::size_t chunk_size);
  [[nodiscard]] std::uint64_t checksum(Chunk range);
  // Replaces the state. If `values` is empty, the state already equals that version.
  virtual void install(Buffer values, ModelVersion version) = 0;
  // Removes a logged round from the front of `rounds`, and applies it to a copy of the state, or else to the
  // state and its log. Throws Error if it is invalid.
  virtual ModelVersion replay(ByteView& rounds, Buffer copy) = 0;
  // Returns a round with the same effect on the elements before `end`.
  [[nodiscard]] virtual Bytes shorten(const Bytes& round, std::size_t /*end*/) const { return round; }
  // Returns whether rounds can shrink to leave room for a download.
  [[nodiscard]] virtual bool has_adaptive_rounds() const { return false; }

  RoundLog log;
};

// The shared model of lookahead rounds. The storage holds it, and must record its passes in the log.
class LookaheadState final : public SharedState {
 public:
  LookaheadState(ModelStorage& storage, std::size_t elements, long long step)
      : SharedState(elements, step), storage_(storage) {}

  void read(std::size_t first, Buffer to) override { storage_.fetch(Role::parameters, first, to); }
  Checksums checksums(Chunk range, std::size_t chunk_size) override;
  void install(Buffer values, ModelVersion version) override;
  ModelVersion replay(ByteView& rounds, Buffer copy) override;
  Bytes shorten(const Bytes& round, std::size_t end) const override;
  bool has_adaptive_rounds() const override { return true; }

 private:
  ModelStorage& storage_;
  bool has_replayed_ = false;  // rounds that the trained model lacks until install()
};

// The anchor and the outer optimizer's state of periodic averaging. The anchor starts as the storage's
// parameters, which install() and replay() reset to it. The arguments must outlive this object.
class AveragedState final : public SharedState {
 public:
  AveragedState(ModelStorage& storage, const Method& method, const Layout& layout, long long step);

  std::size_t values_per_parameter() const override { return vectors_.size(); }
  void read(std::size_t first, Buffer to) override;
  void install(Buffer values, ModelVersion version) override;
  ModelVersion replay(ByteView& rounds, Buffer copy) override;

  // Makes a node work on this state.
  void bind(NodeBuffers& buffers) const;
  // Logs a round that the node is about to apply: its messages if there are any, and otherwise its mean.
  void record(const EncodedMean& encoded, Buffer mean, double inner_lr, long long model_step);

 private:
  void apply(Buffer mean, double inner_lr, std::span<const Buffer> vectors) const;
  void apply_to_copy(Buffer mean, double inner_lr, Buffer copy) const;

  ModelStorage& storage_;
  const Method& method_;
  const Layout& layout_;
  const DetachedBuffer values_ = allocate_detached(log.elements());
  const std::vector<Buffer> vectors_;  // the parts of `values_`: the anchor, then the optimizer's state
};

}  // namespace tacit
