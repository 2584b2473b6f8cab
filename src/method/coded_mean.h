// An average over nodes in the words of a codec.
#pragma once

#include <array>
#include <memory>
#include <optional>
#include <vector>

#include "codec/codec.h"
#include "world/engine.h"

namespace tacit {

// The mean of a buffer that travels as it is. A gradient may leave in parts, the last numbers first, while
// what lies before them is still computed.
class LentMean {
 public:
  // Numbers of a part, at most; 0: all of them.
  LentMean(Engine& engine, std::size_t part) : engine_(engine), part_(part) {}

  // Those that may leave next, once all from `first` on are final; empty: none yet.
  [[nodiscard]] Buffer ready(const Mean& whole, std::size_t first);
  // Sends these ahead. What is not finite is noted.
  void send_early(const Mean& whole, Buffer next);
  // All are. The scalars go with the first numbers.
  void open(const Mean& whole);
  void close();

  // The numbers that have not left yet, and whether the others were finite.
  [[nodiscard]] Buffer rest(Buffer buffer) const { return buffer.part(0, buffer.size - left_); }
  [[nodiscard]] bool finite() const { return finite_; }

 private:
  [[nodiscard]] std::size_t parts(const Mean& whole) const;
  // Parts are alike, so that a later one does not overtake: it would wait for what waits for it.
  [[nodiscard]] std::size_t size_of_part(const Mean& whole) const {
    return (whole.buffer.size + parts(whole) - 1) / parts(whole);
  }
  Request& flight(const Mean& whole) { return flights_[(parts(whole) - 1 - sent_) % 2]; }
  [[nodiscard]] bool has_room(const Mean& whole);
  void post(const Mean& whole, Buffer buffer);

  Engine& engine_;
  const std::size_t part_;
  std::size_t sent_ = 0, left_ = 0;  // parts, numbers
  bool finite_ = true;
  std::array<Request, 2> flights_;  // each on a channel of its own, where a round follows the end of the last
};

// What one node brings to one average.
struct Share {
  Channel channel;
  Buffer buffer;              // becomes the average
  Buffer memory = {};         // of what a biased codec has not said yet
  float fade = 1;             // of the memory
  std::span<double> scalars;  // become sums, already after the first pass
  Group group = {};
  double weight = 1;  // 0: listens only
  StepKeys keys = {};
};

// What a channel has sent and others may still be reading: two messages, used in turn.
struct Outbox {
  std::array<Bytes, 2> messages;
  std::array<std::vector<double>, 2> scalars;
  std::array<Request, 2> lent;
  std::size_t slot = 0;
  bool flies = false;  // steps go on before what is said has been heard

  // Where the next message is written.
  Bytes& turn() {
    slot = 1 - slot;
    lent[slot].wait_sent();
    return messages[slot];
  }
  // Releases the received messages. Receivers may still be reading the current slot.
  void release(Request& request) {
    request.release();
    lent[slot] = std::move(request);
  }
};

// The mean of messages that do not add up. Every member owns a slice of the vector: it hears what all say of
// that, and says their mean anew, with a memory of its own for what that leaves out. So nobody hears more
// than two messages' worth, however many members there are.
class SlicedMean {
 public:
  SlicedMean(const Codec& codec, const Layout& layout, Outbox& outbox, Engine& engine);

  void open(const Share& share);
  // Ends the present pass. True if the second one has been posted.
  bool next();
  // As of CodedMean.
  void take_back();
  void carry(Archive& archive);

 private:
  struct Slice {
    std::size_t offset, size;
    std::unique_ptr<Coder> coder;
  };

  [[nodiscard]] Slice& mine() { return slices_[static_cast<std::size_t>(engine_.rank())]; }
  [[nodiscard]] static Vec of(const Slice& slice, Vec v) {
    return v.empty() ? v : v.subspan(slice.offset, slice.size);
  }
  [[nodiscard]] StepKeys keys(std::size_t draw) const;
  void post(std::span<const std::size_t> ends, std::span<const double> scalars);
  void say_mean();

  const Codec& codec_;
  Engine& engine_;
  const Ops& ops_;
  Outbox& outbox_;
  std::vector<Slice> slices_;       // by rank
  std::vector<float> memory_;       // of what the means that this node has said leave out
  std::vector<float> last_memory_;  // the same before this round
  std::vector<float> mean_;         // of what all have said of its slice
  Share share_{};
  int pass_ = 0;
  Bytes part_, own_, own_said_;    // what this node says to itself: in this pass, and in the first
  std::vector<std::size_t> ends_;  // of the others' parts
  std::vector<int> others_;
  std::vector<float> stage_, memory_stage_;  // where the host cannot look into buffers
  Request request_;
};

// Settings and state of one vector on a channel, whose outbox all its vectors share. Buffers and scalars
// of a share must stay until its last pass has ended.
class CodedMean {
 public:
  CodedMean(const Codec& codec, const Layout& layout, Outbox& outbox, Engine& engine);

  // Where the buffer itself travels, as LentMean has them.
  [[nodiscard]] Buffer ready(const Share& share, std::size_t first) {
    return lent_.ready(mean_of(share), first);
  }
  void send_early(const Share& share, Buffer next) { lent_.send_early(mean_of(share), next); }
  [[nodiscard]] const LentMean& lent() const { return lent_; }
  // Whether it is a mean of the others where one node turns out to have nothing to say.
  [[nodiscard]] bool leaves_out() const { return leaves_out_; }
  // Posts the first pass.
  void open(const Share& share);
  // Ends the present pass. True if there is another one, which has been posted; else the buffer is the
  // average.
  bool next();
  // Says once more, some other time, what this node said last: nobody has made use of it. Also in a round
  // that is cut before its end, which leaves the buffer as it was unless it travels itself.
  void take_back();
  void carry(Archive& archive);
  // What was said in the round that is open, for whoever opens it anew.
  void keep_said(Archive& archive);
  void say_again(Archive& archive, const Share& share);

 private:
  [[nodiscard]] Bytes& message() { return outbox_.messages[outbox_.slot]; }
  [[nodiscard]] Vec sum();
  [[nodiscard]] Mean mean_of(const Share& share) const;
  void write();
  void carry_message(Archive& archive);
  void post();
  void post_to_all(ByteView said);
  void read_all();
  void read_sum();
  [[nodiscard]] long name() const { return share_.keys.step * codec_.passes() + pass_; }

  const Codec& codec_;
  Engine& engine_;
  const Ops& ops_;
  Outbox& outbox_;
  const bool leaves_out_;
  LentMean lent_;
  std::optional<SlicedMean> sliced_;
  std::unique_ptr<Coder> coder_;
  Share share_{};
  int pass_ = 0;
  std::vector<float> stage_, memory_stage_;  // where the host cannot look into buffers
  Request request_;
  std::vector<int> others_;
  Buffer summed_;  // messages that are averaged, as a buffer
};

}  // namespace tacit
