#include "capi/device.h"

#include <array>
#include <deque>
#include <vector>

#include "base/error.h"

namespace tacit {
namespace {

void require(int result, const char* callback) {
  if (result != 0) fail<ErrorKind::callback>("tacit_device.{} returned error {}", callback, result);
}

// Temporary host copies of device buffers.
class HostCopies {
 public:
  explicit HostCopies(const Ops& device) : device_(device) {}

  Buffer copy_to_host(Buffer buffer) {
    const Buffer copy = allocate_like(buffer);
    device_.read(buffer, {copy.data, copy.size});
    return copy;
  }
  std::vector<Buffer> copy_to_host(std::span<const Buffer> buffers) {
    std::vector<Buffer> all;
    for (const Buffer& buffer : buffers) all.push_back(copy_to_host(buffer));
    return all;
  }
  Buffer allocate_like(Buffer buffer) {
    std::vector<float>& values = copies_.emplace_back(buffer.size);
    return {values.data(), values.size()};
  }
  void copy_back(Buffer copy, Buffer buffer) const { device_.write({copy.data, copy.size}, buffer); }

 private:
  const Ops& device_;
  std::deque<std::vector<float>> copies_;
};

}  // namespace

CallbackDevice::CallbackDevice(const tacit_device& device) : device_(copy_versioned(device)) {
  if (device_.allocate == nullptr || device_.deallocate == nullptr || device_.copy_to_host == nullptr ||
      device_.copy_from_host == nullptr)
    fail("tacit_device: allocate, deallocate, copy_to_host and copy_from_host must not be null");
}

std::shared_ptr<std::byte> CallbackDevice::allocate(std::size_t bytes) const {
  float* data = device_.allocate(device_.user, (bytes + sizeof(float) - 1) / sizeof(float));
  if (data == nullptr) fail<ErrorKind::callback>("tacit_device.allocate failed to allocate {} bytes", bytes);
  const auto deallocate = [device = device_](std::byte* memory) {
    device.deallocate(device.user, reinterpret_cast<float*>(memory));
  };
  return {reinterpret_cast<std::byte*>(data), deallocate};
}

void CallbackDevice::read(Buffer from, Vec to) const {
  const tacit_buffer buffer = to_c_buffer(from);
  require(device_.copy_to_host(device_.user, &buffer, to.data()), "copy_to_host");
}

void CallbackDevice::write(ConstVec from, Buffer to) const {
  const tacit_buffer buffer = to_c_buffer(to);
  require(device_.copy_from_host(device_.user, from.data(), &buffer), "copy_from_host");
}

void CallbackDevice::copy(Buffer from, Buffer to) const {
  if (from.data != to.data) combine(to, std::array{Term{1, from}});
}

void CallbackDevice::fill(Buffer out, float value) const {
  if (value == 0) return combine(out, {});
  write(std::vector<float>(out.size, value), out);
}

void CallbackDevice::round(Buffer x, DType dtype) const {
  const tacit_buffer buffer = to_c_buffer(x);
  if (device_.round != nullptr)
    return require(device_.round(device_.user, &buffer, to_c_dtype(dtype)), "round");
  HostCopies copies(*this);
  const Buffer copy = copies.copy_to_host(x);
  host_ops().round(copy, dtype);
  copies.copy_back(copy, x);
}

void CallbackDevice::combine(Buffer out, std::span<const Term> terms) const {
  if (device_.combine != nullptr) {
    const tacit_buffer buffer = to_c_buffer(out);
    std::vector<tacit_term> all;
    for (const Term& term : terms) all.push_back({term.weight, to_c_buffer(term.buffer)});
    return require(device_.combine(device_.user, &buffer, all.data(), all.size()), "combine");
  }
  HostCopies copies(*this);
  std::vector<Term> all;
  for (const Term& term : terms) all.push_back({term.weight, copies.copy_to_host(term.buffer)});
  const Buffer copy = copies.allocate_like(out);
  if (!all.empty()) host_ops().combine(copy, all);
  copies.copy_back(copy, out);
}

void CallbackDevice::mean(std::span<const Buffer> inputs, std::span<const Buffer> outputs) const {
  const Buffer first = outputs.front();
  if (device_.mean != nullptr) {
    const tacit_buffer buffer = to_c_buffer(first);
    std::vector<tacit_buffer> all;
    for (const Buffer& input : inputs) all.push_back(to_c_buffer(input));
    require(device_.mean(device_.user, &buffer, all.data(), all.size()), "mean");
  } else {
    HostCopies copies(*this);
    const Buffer copy = copies.allocate_like(first);
    host_ops().mean(copies.copy_to_host(inputs), {&copy, 1});
    copies.copy_back(copy, first);
  }
  for (const Buffer& other : outputs.subspan(1)) copy(first, other);
}

double CallbackDevice::dot(Buffer a, Buffer b) const {
  HostCopies copies(*this);
  if (device_.dot == nullptr) return host_ops().dot(copies.copy_to_host(a), copies.copy_to_host(b));
  const tacit_buffer first = to_c_buffer(a), second = to_c_buffer(b);
  double result = 0;
  require(device_.dot(device_.user, &first, &second, &result), "dot");
  return result;
}

double CallbackDevice::squared_distance(Buffer a, Buffer b) const {
  HostCopies copies(*this);
  if (device_.squared_distance == nullptr)
    return host_ops().squared_distance(copies.copy_to_host(a), copies.copy_to_host(b));
  const tacit_buffer first = to_c_buffer(a), second = to_c_buffer(b);
  double result = 0;
  require(device_.squared_distance(device_.user, &first, &second, &result), "squared_distance");
  return result;
}

bool CallbackDevice::all_finite(Buffer a) const {
  if (device_.all_finite == nullptr) return host_ops().all_finite(HostCopies(*this).copy_to_host(a));
  const tacit_buffer buffer = to_c_buffer(a);
  int result = 0;
  require(device_.all_finite(device_.user, &buffer, &result), "all_finite");
  return result != 0;
}

void CallbackDevice::second_moment(Buffer v, Buffer g, float decay) const {
  HostCopies copies(*this);
  const Buffer copy = copies.copy_to_host(v);
  host_ops().second_moment(copy, copies.copy_to_host(g), decay);
  copies.copy_back(copy, v);
}

void CallbackDevice::adam_direction(Buffer out, Buffer m, Buffer v, AdamScale scale) const {
  HostCopies copies(*this);
  const Buffer copy = copies.copy_to_host(out);
  host_ops().adam_direction(copy, copies.copy_to_host(m), copies.copy_to_host(v), scale);
  copies.copy_back(copy, out);
}

bool CallbackDevice::encode_sparse(const SparseChunks& chunks, Buffer values) const {
  if (device_.encode_sparse == nullptr) return false;
  const tacit_buffer buffer = to_c_buffer(values);
  require(device_.encode_sparse(device_.user, &chunks, &buffer), "encode_sparse");
  return true;
}

bool CallbackDevice::decode_sparse(const SparseChunks& chunks, float weight, Buffer sum) const {
  if (device_.decode_sparse == nullptr) return false;
  const tacit_buffer buffer = to_c_buffer(sum);
  require(device_.decode_sparse(device_.user, &chunks, weight, &buffer), "decode_sparse");
  return true;
}

}  // namespace tacit
