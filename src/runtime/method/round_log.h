#pragma once

#include <deque>
#include <memory>
#include <optional>

#include "algorithms/compression/sparse_codec.h"

namespace tacit {

// Identifies a state of a job's shared model. Models with the same id are bitwise identical.
struct ModelVersion {
  std::uint64_t id = 0;  // of 53 bits, so that it can be all-reduced
  long long step = 0;    // the job's steps that it contains
};

// The change that a lookahead round has made to the shared model. The terms point into the round's bytes.
struct LoggedRound {
  ModelVersion result;
  std::vector<tacit_sparse_term> terms;

  // Removes a round from the front of `bytes`. Throws Error unless it is valid for a model of that size.
  static LoggedRound parse(ByteView& bytes, std::size_t elements);
  // Leaves out the blocks that begin at element `end` or later.
  [[nodiscard]] Bytes serialize(std::size_t end) const;
  // Returns the pass that applies this round on a site that has missed it.
  [[nodiscard]] tacit_pass pass() const;
};

// The latest rounds of a site's SharedState, from which other sites catch up.
class RoundLog {
 public:
  struct Entry {
    ModelVersion before, after;
    std::shared_ptr<const Bytes> bytes;
  };

  RoundLog(std::size_t elements, long long step);

  [[nodiscard]] std::size_t elements() const { return elements_; }
  [[nodiscard]] ModelVersion version() const { return version_; }
  // Records a round, which begins with the resulting ModelVersion. Sets its id.
  void append(Bytes round);
  // Records a pass that has run.
  void record(const tacit_pass& pass);
  // Gives the model another site's version. The rounds are dropped unless they lead to it.
  void adopt(ModelVersion version);
  // Returns the rounds after a version, or nothing if the log does not contain it.
  [[nodiscard]] std::optional<std::vector<Entry>> since(std::uint64_t id) const;
  // Returns the logged version that a model most likely has, or else the current one. The id of a checkpoint
  // is unknown, so that is found by its step.
  [[nodiscard]] ModelVersion closest_to(ModelVersion version) const;

 private:
  [[nodiscard]] std::size_t max_bytes() const;

  const std::size_t elements_;
  ModelVersion version_;
  std::deque<Entry> entries_;
  std::size_t bytes_ = 0;
};

}  // namespace tacit
