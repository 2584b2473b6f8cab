#include "method/gossip_round.h"

namespace tacit {

GossipRound::GossipRound(NodeContext& node, const Graph& graph)
    : node_(node),
      graph_(graph),
      buffers_(node.buffers),
      mode_(node.method.gossip_mode()),
      step_size_(static_cast<float>(node.method.recipe.consensus_step_size)),
      segments_(node.config.in_storage && mode_ == GossipMode::exact ? segment_count(buffers_.received) : 1) {
  if (node.method.gossips() && mode_ != GossipMode::exact)
    compressor_.emplace(*node.method.codec, node.layout, node.engine);
}

// Encoded messages alternate between the slots. Exact gossip sends the model buffer itself.
//
// If the storage transfers the models, model() is empty, so the engine carries only the mass. That exchange
// proves that the neighbors are in the same round of the same session, which the storage cannot check.
void GossipRound::open() {
  if (node_.config.in_storage && !node_.config.storage_transfers) {
    node_.parameters.pass(
        node_.parameters.all(), Parameters::Access::read,
        [&](const Parameters::Visit& visit) { ops::copy(visit.x, visit.chunk.of(model())); });
  }
  send(node_.batch.step, segment(0), node_.mass, mode_ == GossipMode::exact ? 0 : 1 - slot_);
}

// A training script's tensors change only after the whole round has been received.
void GossipRound::close() {
  if (node_.config.storage_transfers) return mix_in_storage();
  if (mode_ != GossipMode::exact) {
    node_.mass = receive(model(), model());
  } else if (buffers_.mixed.size > 0) {
    wait_sent(slot_);
    node_.mass = receive(buffers_.x, buffers_.mixed);
    std::swap(buffers_.x, buffers_.mixed);
  } else {
    mix_in_place();
  }
  if (node_.config.in_storage) node_.parameters.assign(model());
  if (tracker_request_.is_open()) mix_trackers();
  if (node_.method.outer_on == OuterOn::gossip)
    node_.step_outer(node_.parameters.all(), buffers_.x, buffers_.mixed);
}

void GossipRound::mix_in_place() {
  for (int k = 0; k < segments_; ++k) {
    if (k > 0) {
      request_ = node_.engine.exchange(
          {Channel::gossip, segment_tag(node_.batch.step, k), {segment(k), {}, {}}, to_, from_});
    }
    const Messages messages = k + 1 < segments_ ? request_.wait_for_part() : request_.wait_for_all();
    node_.mass = mixed_mass(messages);
    mix_exact(messages, segment(k), segment(k));
    request_.release();
  }
}

// Under push-sum, the tensors hold each model divided by its mass.
void GossipRound::mix_in_storage() {
  const Messages messages = request_.wait_for_all();
  source_weights_.clear();
  for (std::size_t k = 0; k < messages.size(); ++k)
    source_weights_.push_back(step_size_ * peers_.weights[k] * messages[k].scalars[0]);
  node_.mass = mixed_mass(messages);
  request_.release();
  tacit_operation mix = make_operation(TACIT_OPERATION_MIX, TACIT_PARAMETERS, own_weight() * mass_);
  mix.targets = to_.data();
  mix.target_count = to_.size();
  mix.sources = from_.data();
  mix.source_weights = source_weights_.data();
  mix.source_count = from_.size();
  node_.run_in_storage(mix);
}

// The graph connects groups. A node exchanges with the nodes at the same position in the neighboring groups.
void GossipRound::find_peers(long step) {
  const int group_size = static_cast<int>(node_.method.recipe.group_size), rank = node_.engine.rank();
  graph_.at(graph_round(node_.method.recipe, step), rank / group_size, peers_);
  const auto to_ranks = [&](const std::vector<int>& groups, std::vector<int>& ranks) {
    ranks.clear();
    for (const int group : groups) ranks.push_back(group * group_size + rank % group_size);
  };
  to_ranks(peers_.to, to_);
  to_ranks(peers_.from, from_);
}

// A node without neighbors in this step still opens the round, or it would run ahead of its next receivers.
void GossipRound::send(long step, Buffer model, double mass, std::size_t slot) {
  slot_ = slot;
  mass_ = mass;
  find_peers(step);
  Engine& engine = node_.engine;
  const Message message = encode(step, model);
  const bool knows_sizes = compressor_ && !node_.method.codec->has_variable_size;
  sizes_.assign(knows_sizes ? from_.size() : 0, message.bytes.size());
  const std::size_t max_bytes = knows_sizes ? 0 : max_message_bytes(model.size);
  request_ = engine.exchange({Channel::gossip, step, message, to_, from_, max_bytes, {}, sizes_});
  if (node_.method.correction == Correction::tracking)
    tracker_request_ = engine.exchange({Channel::tracking, step, {buffers_.tracker, {}, {}}, to_, from_});
}

Message GossipRound::encode(long step, Buffer model) {
  const bool sends_mass = node_.config.push_sum || node_.config.storage_transfers;
  const std::span<const double> scalars{&mass_, sends_mass ? std::size_t{1} : 0};
  if (mode_ == GossipMode::exact) return {model, {}, scalars};
  wait_sent(slot_);
  Buffer values = model;
  if (mode_ == GossipMode::choco) {
    values = buffers_.mixed;
    ops::combine(values, std::array{Term{1, model}, Term{-1, buffers_.public_copy}});
  }
  compressor_->encode(0, node_.keys(Channel::gossip, step), {values.span(), {}, 1}, messages_[slot_]);
  return {{}, messages_[slot_], scalars};
}

double GossipRound::receive(Buffer own, Buffer out) {
  const Messages messages = request_.wait();
  const double mass = mixed_mass(messages);
  if (node_.method.correction == Correction::d2) {
    mix_d2(messages, own, out);
  } else if (mode_ == GossipMode::exact) {
    mix_exact(messages, own, out);
  } else if (mode_ == GossipMode::quantized) {
    mix_quantized(messages, own, out);
  } else {
    mix_choco(messages, out);
  }
  request_.release();
  sent_[slot_] = std::move(request_);
  return mass;
}

template <class Body>
void GossipRound::in_rank_order(Body body) const {
  std::size_t k = 0;
  for (; k < from_.size() && from_[k] < node_.engine.rank(); ++k)
    body(static_cast<int>(k), peers_.weights[k]);
  body(-1, peers_.self);
  for (; k < from_.size(); ++k) body(static_cast<int>(k), peers_.weights[k]);
}

double GossipRound::mixed_mass(Messages messages) const {
  if (!node_.config.push_sum) return mass_;
  double mass = peers_.self * mass_;
  for (std::size_t k = 0; k < messages.size(); ++k)
    mass += static_cast<double>(peers_.weights[k]) * messages[k].scalars[0];
  return mass;
}

// x_i + step_size * (sum of w_ij x_j - x_i)
void GossipRound::mix_exact(Messages messages, Buffer own, Buffer out) {
  terms_.clear();
  in_rank_order([&](int k, float weight) {
    if (k < 0) {
      terms_.push_back({own_weight(), own});
    } else {
      terms_.push_back({step_size_ * weight, messages[static_cast<std::size_t>(k)].buffer});
    }
  });
  ops::combine(out, terms_);
}

// x_i + step_size * sum of w_ij (x_j - x_i). Rounding errors of the differences vanish as the models
// converge, whereas rounding errors of the models would accumulate in the correction.
void GossipRound::mix_d2(Messages messages, Buffer own, Buffer out) {
  const Buffer difference = buffers_.gradient;  // free after the update
  ops::fill(out, 0);
  for (std::size_t k = 0; k < messages.size(); ++k) {
    ops::combine(difference, std::array{Term{1, messages[k].buffer}, Term{-1, own}});
    ops::combine(out, std::array{Term{1, out}, Term{step_size_ * peers_.weights[k], difference}});
  }
  ops::combine(buffers_.diffusion_correction,
               std::array{Term{1, buffers_.diffusion_correction}, Term{1, out}});
  ops::combine(out, std::array{Term{1, own}, Term{1, out}});
}

// x_i + step_size * (sum over j != i of w_ij y_j - (1 - w_ii) y_i), where y is the decoded model. Gains and
// losses cancel across nodes, which preserves the mean.
void GossipRound::mix_quantized(Messages messages, Buffer own, Buffer out) {
  if (out.data != own.data) ops::copy(own, out);
  in_rank_order([&](int k, float weight) {
    compressor_->add(payload(messages, k), step_size_ * (k < 0 ? -(1 - weight) : weight), out);
  });
}

// CHOCO-SGD (Koloskova et al. 2019): public copies track the models through compressed differences.
void GossipRound::mix_choco(Messages messages, Buffer x) {
  compressor_->add(messages_[slot_], 1, buffers_.public_copy);
  in_rank_order([&](int k, float weight) {
    compressor_->add(payload(messages, k), weight, buffers_.neighbor_average);
  });
  ops::combine(x, std::array{Term{1, x}, Term{step_size_, buffers_.neighbor_average},
                             Term{-step_size_, buffers_.public_copy}});
}

void GossipRound::mix_trackers() {
  sent_tracker_.wait_sent();
  mix_exact(tracker_request_.wait(), buffers_.tracker, buffers_.mixed_tracker);
  std::swap(buffers_.tracker, buffers_.mixed_tracker);
  tracker_request_.release();
  sent_tracker_ = std::move(tracker_request_);
}

void GossipRound::serialize(Archive& archive) {
  PrefixedArchive prefixed(archive, "gossip.");
  if (compressor_) compressor_->serialize(prefixed);
}

}  // namespace tacit
