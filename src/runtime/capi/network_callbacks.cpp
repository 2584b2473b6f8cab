#include "capi/network_callbacks.h"

#include "base/error.h"
#include "capi/device.h"

namespace tacit {
namespace {

constexpr const char* abort_key = "abort";

tacit_message make_message(int peer, Buffer buffer, DType type) {
  return {peer, to_c_dtype(type), {buffer.data, buffer.size}, nullptr, 0};
}

tacit_message make_message(int peer, std::span<const std::byte> bytes) {
  return {peer, TACIT_FLOAT32, {}, const_cast<std::byte*>(bytes.data()), bytes.size()};
}

}  // namespace

NetworkCallbacks::NetworkCallbacks(const tacit_network& network) : network_(copy_versioned(network)) {
  if (network_.post == nullptr || network_.wait == nullptr) fail("network: `post` and `wait` must be set");
  if (network_.rank < 0 || network_.rank >= network_.size)
    fail("network: rank {} is out of range for size {}", network_.rank, network_.size);
  if (has_store() != (network_.lookup != nullptr) || has_store() != (network_.abort != nullptr))
    fail("network: set all of `store`, `lookup` and `abort`, or none of them");
  store(abort_key, "");  // a restarted job may reuse the store
}

void NetworkCallbacks::send(int peer, Buffer buffer, DType type) {
  if (buffer.size > 0) sent_.push_back(make_message(peer, buffer, type));
}

void NetworkCallbacks::send(int peer, std::span<const std::byte> bytes) {
  if (!bytes.empty()) sent_.push_back(make_message(peer, bytes));
}

void NetworkCallbacks::receive(int peer, Buffer buffer, DType type) {
  if (buffer.size > 0) received_.push_back(make_message(peer, buffer, type));
}

void NetworkCallbacks::receive(int peer, std::span<std::byte> bytes) {
  if (!bytes.empty()) received_.push_back(make_message(peer, bytes));
}

void NetworkCallbacks::post(int tag) {
  const int result =
      network_.post(network_.user, tag, sent_.data(), sent_.size(), received_.data(), received_.size());
  sent_.clear();
  received_.clear();
  if (result != 0) throw_failure(result, "post");
}

void NetworkCallbacks::wait(int tag) const {
  const int result = network_.wait(network_.user, tag);
  if (result != 0) throw_failure(result, "wait");
}

double NetworkCallbacks::poll(int tag) const {
  double seconds = -1;
  if (const int result = network_.poll(network_.user, tag, &seconds); result != 0)
    throw_failure(result, "poll");
  return seconds;
}

void NetworkCallbacks::all_reduce(int tag, Buffer buffer, DType type) const {
  const tacit_buffer values = to_c_buffer(buffer);
  const int result = network_.all_reduce(network_.user, tag, &values, to_c_dtype(type));
  if (result != 0) throw_failure(result, "all_reduce");
}

void NetworkCallbacks::store(const std::string& key, const std::string& value) const {
  if (has_store()) network_.store(network_.user, key.c_str(), value.c_str());
}

std::string NetworkCallbacks::lookup(const std::string& key) const {
  char value[1024] = "";
  if (has_store()) network_.lookup(network_.user, key.c_str(), value, sizeof value);
  return value;
}

void NetworkCallbacks::abort(const std::string& reason) const {
  if (!has_store()) return;
  store(abort_key, fmt::format("rank {} failed: {}", rank(), reason));
  (void)lookup(abort_key);  // ensures that the store has the reason before other ranks look for it
  network_.abort(network_.user);
}

void NetworkCallbacks::throw_failure(int result, const char* action) const {
  if (result == TACIT_ERROR_INTERRUPTED) {
    abort("its training script was interrupted");
    fail<ErrorKind::interrupted>("tacit_network.{} was interrupted", action);
  }
  if (const std::string reason = lookup(abort_key); !reason.empty()) {
    network_.abort(network_.user);  // other ranks may be waiting for this one
    throw Error(reason, ErrorKind::peer_lost);
  }
  if (result == TACIT_ERROR_TIMEOUT) fail<ErrorKind::timeout>("tacit_network.{} timed out", action);
  if (result == TACIT_ERROR_PEER_LOST) fail<ErrorKind::peer_lost>("tacit_network.{} lost a peer", action);
  fail<ErrorKind::callback>("tacit_network.{} returned error {}", action, result);
}

}  // namespace tacit
