#include "method/storage_rounds.h"

namespace tacit {

void WeightedScalars::open(Channel channel, std::span<double> scalars, double weight, Buffer averaged) {
  scalars_ = scalars;
  weight_ = weight;
  sums_.assign(scalars.begin(), scalars.end());
  sums_.push_back(weight);
  request_ = node_.engine.all_reduce({channel, node_.batch.step, averaged, sums_, node_.all_nodes(), weight});
}

std::optional<double> WeightedScalars::close() {
  request_.finish();
  std::ranges::copy(std::span(sums_).first(scalars_.size()), scalars_.begin());
  if (sums_.back() == 0) return std::nullopt;
  return weight_ * node_.engine.size() / sums_.back();
}

void StorageAverage::send(Buffer /*snapshot*/) {
  scalars_.open({});
  sums_.open(Channel::average, scalars_.values(), scalars_.weight());
}

// Under push-sum, the tensors hold the model divided by the mass.
bool StorageAverage::receive() {
  if (distances_request_.is_open()) {
    distances_request_.finish();
    return true;
  }
  const std::optional<double> weight = sums_.close();
  if (!weight) return true;
  tacit_operation average = make_operation(TACIT_OPERATION_AVERAGE, TACIT_PARAMETERS, *weight * node_.mass);
  average.measures_distance = node_.method.schedule->wants_consensus_distance ? 1 : 0;
  average = node_.run_in_storage(average);
  if (average.measures_distance == 0) return true;
  distances_ = *weight > 0 ? std::array{average.squared_distance, 1.0} : std::array{0.0, 0.0};
  distances_request_ = node_.engine.all_reduce(
      {Channel::average, segment_tag(node_.batch.step, 1), {}, distances_, node_.all_nodes()});
  return false;
}

void StorageAverage::apply() {
  ++node_.average_count;
  scalars_.close(distances_[0] / distances_[1]);
  node_.mass = 1;
}

bool StorageGradients::supports(const CodecConfig& codec) const {
  if (node_.storage == nullptr) return false;
  return node_.config.storage_transfers || (codec.two_means && node_.storage->runs_operations());
}

bool StorageGradients::measure() {
  const tacit_operation sums =
      node_.run_in_storage(make_operation(TACIT_OPERATION_SUM_BY_SIGN, TACIT_GRADIENTS));
  if (!std::isfinite(sums.positive_sum + sums.negative_sum)) return false;
  own_sums_ = {sums.positive_sum, sums.negative_sum, sums.positive_count};
  return true;
}

void StorageGradients::open(const CodecConfig& codec, std::span<double> scalars, double weight) {
  rule_ = codec.two_means;
  if (rule_) own_means_ = rule_->encode(own_sums_, node_.layout.size());
  means_ = own_means_;
  sums_.open(Channel::gradients, scalars, weight,
             rule_ ? Buffer{means_.data(), rule_->sent_size()} : Buffer{});
}

void StorageGradients::apply() {
  if (!relative_weight_) return;
  if (!rule_) {
    node_.run_in_storage(make_operation(TACIT_OPERATION_AVERAGE, TACIT_GRADIENTS, *relative_weight_));
  } else if (*relative_weight_ > 0) {
    const auto [positive, negative] = rule_->decode(own_means_, means_);
    tacit_operation shift = make_operation(TACIT_OPERATION_SHIFT_BY_SIGN, TACIT_GRADIENTS);
    shift.positive_shift = positive;
    shift.negative_shift = negative;
    node_.run_in_storage(shift);
  }
}

}  // namespace tacit
