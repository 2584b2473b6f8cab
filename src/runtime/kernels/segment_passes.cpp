#include "kernels/segment_passes.h"

#include <algorithm>
#include <array>
#include <bit>
#include <cstdint>
#include <numeric>
#include <vector>

#include "base/parallel.h"
#include "kernels/float16.h"
#include "kernels/send_pass.h"
#include "kernels/sparse_blocks.h"

namespace tacit::kernels {
namespace {

// Short enough that the processor overlaps the memory accesses of consecutive loops.
constexpr std::size_t strip_size = 256;
using Strip = std::array<float, strip_size>;

// Presents the weights of a segment as float32, beside their state. Positions count from its first element.
class SegmentView {
 public:
  SegmentView(const tacit_state& state, const tacit_segment& segment)
      : size(segment.size),
        shared(state.shared + segment.offset),
        drift(state.drift + segment.offset),
        progress(state.progress == nullptr ? nullptr : state.progress + segment.offset),
        dtype_(dtype_of(segment)),
        weights_(static_cast<std::byte*>(segment.weights)) {}

  [[nodiscard]] bool is_narrow() const { return dtype_ != DType::float32; }

  // Returns the weights themselves, or else a copy in `scratch`.
  [[nodiscard]] float* load(std::size_t at, std::size_t count, float* scratch) const {
    if (!is_narrow()) return reinterpret_cast<float*>(weights_) + at;
    unpack(dtype_, weights_ + 2 * at, count, scratch);
    return scratch;
  }

  void store(std::size_t at, std::size_t count, const float* values) const {
    if (is_narrow()) return pack(dtype_, values, count, weights_ + 2 * at);
    std::copy_n(values, count, reinterpret_cast<float*>(weights_) + at);
  }

  // Returns the shared model as the weights would hold it.
  [[nodiscard]] const float* load_shared(std::size_t at, std::size_t count, float* scratch) const {
    if (!is_narrow()) return shared + at;
    std::copy_n(shared + at, count, scratch);
    round(dtype_, scratch, count);
    return scratch;
  }

  [[nodiscard]] float exact_start(std::size_t at) const {
    return shared[at] + std::bit_cast<float>(std::uint32_t{drift[at]} << 16);
  }

  // Computes shared + drift as the weights would hold it.
  void load_start(std::size_t at, std::size_t count, float* start) const {
    for (std::size_t i = 0; i < count; ++i) start[i] = exact_start(at + i);
    if (is_narrow()) round(dtype_, start, count);
  }

  void load_own(std::size_t at, std::size_t count, float* own) const {
    load_start(at, count, own);
    if (progress == nullptr) return;
    for (std::size_t i = 0; i < count; ++i) own[i] += progress[at + i];
    if (is_narrow()) round(dtype_, own, count);
  }

  const std::size_t size;
  float* const shared;
  unsigned short* const drift;
  float* const progress;

 private:
  static DType dtype_of(const tacit_segment& segment) {
    if (segment.dtype == TACIT_FLOAT32) return DType::float32;
    return segment.dtype == TACIT_BFLOAT16 ? DType::bf16 : DType::fp16;
  }

  const DType dtype_;
  std::byte* const weights_;
};

// Unlike std::equal, this loop is vectorized.
bool are_equal(const float* first, const float* second, std::size_t count) {
  int differences = 0;
  for (std::size_t i = 0; i < count; ++i) differences += first[i] != second[i] ? 1 : 0;
  return differences == 0;
}

// Calls body(index, segment) for each segment, on several threads if the state is large.
template <class Body>
void for_each_segment(const tacit_state& state, const Body& body) {
  constexpr std::size_t min_elements_per_thread = 1 << 20;
  if (state.segment_count == 0) return;
  const tacit_segment& last = state.segments[state.segment_count - 1];
  const std::size_t threads = std::min(state.threads, (last.offset + last.size) / min_elements_per_thread);
  parallel_for(state.segment_count, threads,
               [&](std::size_t index, std::size_t /*thread*/) { body(index, state.segments[index]); });
}

bool try_show_own(const SegmentView& view) {
  Strip actual;
  Strip expected;
  for (std::size_t at = 0; at < view.size; at += strip_size) {
    const std::size_t count = std::min(strip_size, view.size - at);
    float* const weights = view.load(at, count, actual.data());
    if (!are_equal(weights, view.load_shared(at, count, expected.data()), count)) {
      view.store(0, at, view.shared);
      return false;
    }
    view.load_own(at, count, weights);
    if (view.is_narrow()) view.store(at, count, weights);
  }
  return true;
}

bool holds_own(const SegmentView& view) {
  Strip actual;
  Strip expected;
  for (std::size_t at = 0; at < view.size; at += strip_size) {
    const std::size_t count = std::min(strip_size, view.size - at);
    view.load_own(at, count, expected.data());
    if (!are_equal(view.load(at, count, actual.data()), expected.data(), count)) return false;
  }
  return true;
}

void take_progress(const SegmentView& view) {
  Strip actual;
  Strip start;
  for (std::size_t at = 0; at < view.size; at += strip_size) {
    const std::size_t count = std::min(strip_size, view.size - at);
    view.load_start(at, count, start.data());
    const float* const weights = view.load(at, count, actual.data());
    for (std::size_t i = 0; i < count; ++i) view.progress[at + i] = weights[i] - start[i];
    view.store(at, count, view.shared + at);
  }
}

std::vector<tacit_sparse_term> terms_of(const tacit_messages& messages, std::size_t index,
                                        const tacit_segment& segment) {
  std::vector<tacit_sparse_term> terms;
  for (std::size_t k = 0; k < messages.count; ++k) {
    std::byte* const bytes =
        static_cast<std::byte*>(messages.data) + k * messages.stride + messages.offsets[index];
    terms.push_back({segment.first, segment.size, messages.group_size, messages.weights[k], bytes});
  }
  return terms;
}

// The rounding error of the start is not a change.
void remove_rounding(const SegmentView& view, std::size_t at, Buffer model) {
  Strip rounded;
  for (std::size_t done = 0; done < model.size; done += strip_size) {
    const std::size_t count = std::min(strip_size, model.size - done);
    view.load_start(at + done, count, rounded.data());
    for (std::size_t i = 0; i < count; ++i)
      model.data[done + i] = model.data[done + i] - rounded[i] + view.exact_start(at + done + i);
  }
}

void weight_rows_of(const tacit_segment& segment, const Piece& tile, const tacit_pass& pass,
                    const float* row_weights) {
  for (std::size_t done = 0; segment.columns > 0 && done < tile.size;) {
    const std::size_t position = segment.column + tile.first - segment.first + done;
    const std::size_t count = std::min(tile.size - done, segment.columns - position % segment.columns);
    weight_row(tile.slice(done, count), pass, row_weights[segment.row + position / segment.columns]);
    done += count;
  }
}

double send_segment(const tacit_state& state, const tacit_round& round, std::size_t index) {
  const tacit_segment& segment = state.segments[index];
  const SegmentView view(state, segment);
  const std::vector own = terms_of(round.own, index, segment);
  const std::vector mean = terms_of(round.mean, index, segment);
  const tacit_weight_decay decay{0, round.fractions[segment.tensor], round.factors[segment.tensor]};
  tacit_pass pass{};
  pass.own = own.data();
  pass.own_count = own.size();
  pass.mean = mean.data();
  pass.mean_count = mean.size();
  pass.weight_decays = &decay;
  pass.weight_decay_count = 1;
  pass.factor = round.factor;
  pass.decay = round.decay;
  pass.lead = round.lead;
  pass.share = round.share;
  pass.keep = round.keep;
  pass.sample_stride = round.sample_stride;
  pass.sample_count = segment.is_encoded != 0 ? SIZE_MAX : 0;
  pass.samples = round.samples;

  const std::size_t stride = tile_size(own.empty() ? 0 : round.own.group_size);
  std::vector<float> scratch(view.is_narrow() ? std::min(stride, segment.size) : 0);
  double squared_norm = 0;
  for (std::size_t at = 0; at < segment.size; at += stride) {
    const std::size_t count = std::min(stride, segment.size - at);
    const Buffer model{view.load(at, count, scratch.data()), count};
    const Buffer residual{state.residual + segment.offset + at, count};
    const Piece tile{segment.first + at, count, model.data, view.shared + at, residual.data, view.drift + at};
    if (view.is_narrow()) remove_rounding(view, at, model);
    squared_norm += take_change(tile, pass, decay.fraction);
    take_samples(tile, pass);
    weight_rows_of(segment, tile, pass, round.row_weights);
    for (tacit_sparse_term term : own) {
      term.weight = -1;
      (segment.is_encoded != 0 ? encode_blocks : add_blocks)(term, tile.first, residual);
    }
    complete_round(tile, pass);
    view.store(at, count, tile.shared);
  }
  return squared_norm;
}

}  // namespace

void show_own(const tacit_state& state, unsigned char* differs) {
  for_each_segment(state, [&](std::size_t index, const tacit_segment& segment) {
    if (!try_show_own({state, segment})) differs[index] = 1;
  });
}

void compare_own(const tacit_state& state, unsigned char* differs) {
  for_each_segment(state, [&](std::size_t index, const tacit_segment& segment) {
    if (!holds_own({state, segment})) differs[index] = 1;
  });
}

void show_shared(const tacit_state& state) {
  for_each_segment(state, [&](std::size_t /*index*/, const tacit_segment& segment) {
    const SegmentView view(state, segment);
    view.progress != nullptr ? take_progress(view) : view.store(0, view.size, view.shared);
  });
}

double send_segments(const tacit_state& state, const tacit_round& round, bool encodes) {
  std::vector<double> squared_norms(state.segment_count);
  for_each_segment(state, [&](std::size_t index, const tacit_segment& segment) {
    if ((segment.is_encoded != 0) == encodes) squared_norms[index] = send_segment(state, round, index);
  });
  return std::accumulate(squared_norms.begin(), squared_norms.end(), 0.0);
}

void add_messages(const tacit_state& state, const tacit_messages& messages, const float* factors,
                  float* vector) {
  for_each_segment(state, [&](std::size_t index, const tacit_segment& segment) {
    const std::vector terms = terms_of(messages, index, segment);
    const tacit_weight_decay decay{0, 0, factors[segment.tensor]};
    tacit_pass pass{};
    pass.mean = terms.data();
    pass.mean_count = terms.size();
    pass.weight_decays = &decay;
    pass.weight_decay_count = 1;
    const std::size_t stride = tile_size(terms.empty() ? 0 : messages.group_size);
    for (std::size_t at = 0; at < segment.size; at += stride) {
      float* const tile = vector + segment.offset + at;
      update_shared(pass, segment.first + at, {tile, std::min(stride, segment.size - at)});
    }
  });
}

}  // namespace tacit::kernels
