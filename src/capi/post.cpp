#include "capi/post.h"

#include "base/error.h"
#include "capi/device.h"

namespace tacit {
namespace {

constexpr const char* abort_key = "abort";

tacit_message letter(int peer, Buffer buffer, Number type) {
  return {peer, type_of(type), {buffer.at, buffer.size}, nullptr, 0};
}

tacit_message letter(int peer, std::span<const std::byte> bytes) {
  return {peer, TACIT_FLOAT32, {}, const_cast<std::byte*>(bytes.data()), bytes.size()};
}

}  // namespace

Post::Post(const tacit_network& network) : network_(known_fields(network)) {
  if (network_.post == nullptr || network_.wait == nullptr) fail("network: `post` and `wait` must be set");
  if (network_.rank < 0 || network_.rank >= network_.size)
    fail("network: rank {} is out of range for size {}", network_.rank, network_.size);
  if (has_store() != (network_.lookup != nullptr) || has_store() != (network_.abort != nullptr))
    fail("network: set all of `store`, `lookup` and `abort`, or none of them");
  store(abort_key, "");  // a restarted job may reuse the store
}

void Post::send(int peer, Buffer buffer, Number type) {
  if (buffer.size > 0) sent_.push_back(letter(peer, buffer, type));
}

void Post::send(int peer, std::span<const std::byte> bytes) {
  if (!bytes.empty()) sent_.push_back(letter(peer, bytes));
}

void Post::receive(int peer, Buffer buffer, Number type) {
  if (buffer.size > 0) received_.push_back(letter(peer, buffer, type));
}

void Post::receive(int peer, std::span<std::byte> bytes) {
  if (!bytes.empty()) received_.push_back(letter(peer, bytes));
}

void Post::go(int number) {
  const int result =
      network_.post(network_.user, number, sent_.data(), sent_.size(), received_.data(), received_.size());
  sent_.clear();
  received_.clear();
  if (result != 0) throw_failure(result, "post");
}

void Post::wait(int number) const {
  const int result = network_.wait(network_.user, number);
  if (result != 0) throw_failure(result, "wait");
}

void Post::store(const std::string& key, const std::string& value) const {
  if (has_store()) network_.store(network_.user, key.c_str(), value.c_str());
}

std::string Post::lookup(const std::string& key) const {
  char value[1024] = "";
  if (has_store()) network_.lookup(network_.user, key.c_str(), value, sizeof value);
  return value;
}

void Post::abort(const std::string& reason) const {
  if (!has_store()) return;
  store(abort_key, fmt::format("rank {} failed: {}", rank(), reason));
  (void)lookup(abort_key);  // ensures that the store has the reason before other ranks look for it
  network_.abort(network_.user);
}

void Post::throw_failure(int result, const char* action) const {
  const std::string reason = lookup(abort_key);
  if (reason.empty()) throw_network_error(result, action);
  network_.abort(network_.user);  // other ranks may be waiting for this one
  throw Error(reason, ErrorKind::peer_lost);
}

}  // namespace tacit
