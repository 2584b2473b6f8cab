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
class Copies {
 public:
  explicit Copies(const Ops& device) : device_(device) {}

  Buffer of(Buffer buffer) {
    const Buffer copy = blank(buffer);
    device_.read(buffer, {copy.at, copy.size});
    return copy;
  }
  std::vector<Buffer> of(std::span<const Buffer> buffers) {
    std::vector<Buffer> all;
    for (const Buffer& buffer : buffers) all.push_back(of(buffer));
    return all;
  }
  Buffer blank(Buffer buffer) {
    std::vector<float>& values = copies_.emplace_back(buffer.size);
    return {values.data(), values.size()};
  }
  void put_back(Buffer copy, Buffer buffer) const { device_.write({copy.at, copy.size}, buffer); }

 private:
  const Ops& device_;
  std::deque<std::vector<float>> copies_;
};

}  // namespace

void throw_network_error(int result, const char* callback) {
  switch (result) {
    case TACIT_ERROR_TIMEOUT: fail<ErrorKind::timeout>("tacit_network.{} timed out", callback);
    case TACIT_ERROR_PEER_LOST: fail<ErrorKind::peer_lost>("tacit_network.{} lost a peer", callback);
    case TACIT_ERROR_INTERRUPTED: fail<ErrorKind::interrupted>("tacit_network.{} was interrupted", callback);
    default: fail<ErrorKind::callback>("tacit_network.{} returned error {}", callback, result);
  }
}

ProgramDevice::ProgramDevice(const tacit_device& device) : device_(known_fields(device)) {
  if (device_.allocate == nullptr || device_.deallocate == nullptr || device_.copy_to_host == nullptr ||
      device_.copy_from_host == nullptr)
    fail("tacit_device: allocate, deallocate, copy_to_host and copy_from_host must not be null");
}

std::shared_ptr<std::byte> ProgramDevice::make(std::size_t bytes) const {
  float* made = device_.allocate(device_.user, (bytes + sizeof(float) - 1) / sizeof(float));
  if (made == nullptr) fail<ErrorKind::callback>("tacit_device.allocate failed to allocate {} bytes", bytes);
  const auto drop = [device = device_](std::byte* memory) {
    device.deallocate(device.user, reinterpret_cast<float*>(memory));
  };
  return {reinterpret_cast<std::byte*>(made), drop};
}

void ProgramDevice::read(Buffer from, Vec to) const {
  const tacit_buffer buffer = lane_of(from);
  require(device_.copy_to_host(device_.user, &buffer, to.data()), "copy_to_host");
}

void ProgramDevice::write(ConstVec from, Buffer to) const {
  const tacit_buffer buffer = lane_of(to);
  require(device_.copy_from_host(device_.user, from.data(), &buffer), "copy_from_host");
}

void ProgramDevice::copy(Buffer from, Buffer to) const {
  combine(to, std::array{Term{1, from}});
}

void ProgramDevice::fill(Buffer out, float value) const {
  if (value == 0) return combine(out, {});
  write(std::vector<float>(out.size, value), out);
}

void ProgramDevice::round(Buffer x, Number number) const {
  const tacit_buffer buffer = lane_of(x);
  if (device_.round != nullptr)
    return require(device_.round(device_.user, &buffer, type_of(number)), "round");
  Copies copies(*this);
  const Buffer copy = copies.of(x);
  host_ops().round(copy, number);
  copies.put_back(copy, x);
}

void ProgramDevice::combine(Buffer out, std::span<const Term> terms) const {
  if (device_.combine != nullptr) {
    const tacit_buffer buffer = lane_of(out);
    std::vector<tacit_term> all;
    for (const Term& term : terms) all.push_back({term.weight, lane_of(term.buffer)});
    return require(device_.combine(device_.user, &buffer, all.data(), all.size()), "combine");
  }
  Copies copies(*this);
  std::vector<Term> all;
  for (const Term& term : terms) all.push_back({term.weight, copies.of(term.buffer)});
  const Buffer copy = copies.blank(out);
  if (!all.empty()) host_ops().combine(copy, all);
  copies.put_back(copy, out);
}

void ProgramDevice::mean(std::span<const Buffer> summed, std::span<const Buffer> written) const {
  const Buffer first = written.front();
  if (device_.mean != nullptr) {
    const tacit_buffer buffer = lane_of(first);
    std::vector<tacit_buffer> all;
    for (const Buffer& one : summed) all.push_back(lane_of(one));
    require(device_.mean(device_.user, &buffer, all.data(), all.size()), "mean");
  } else {
    Copies copies(*this);
    const Buffer copy = copies.blank(first);
    host_ops().mean(copies.of(summed), {&copy, 1});
    copies.put_back(copy, first);
  }
  for (const Buffer& other : written.subspan(1)) copy(first, other);
}

double ProgramDevice::dot(Buffer a, Buffer b) const {
  Copies copies(*this);
  return host_ops().dot(copies.of(a), copies.of(b));
}

double ProgramDevice::squared_distance(Buffer a, Buffer b) const {
  Copies copies(*this);
  if (device_.squared_distance == nullptr) return host_ops().squared_distance(copies.of(a), copies.of(b));
  const tacit_buffer first = lane_of(a), second = lane_of(b);
  double answer = 0;
  require(device_.squared_distance(device_.user, &first, &second, &answer), "squared_distance");
  return answer;
}

bool ProgramDevice::finite(Buffer a) const {
  if (device_.all_finite == nullptr) return host_ops().finite(Copies(*this).of(a));
  const tacit_buffer buffer = lane_of(a);
  int answer = 0;
  require(device_.all_finite(device_.user, &buffer, &answer), "all_finite");
  return answer != 0;
}

void ProgramDevice::second_moment(Buffer v, Buffer g, float decay) const {
  Copies copies(*this);
  const Buffer copy = copies.of(v);
  host_ops().second_moment(copy, copies.of(g), decay);
  copies.put_back(copy, v);
}

void ProgramDevice::adam_direction(Buffer out, Buffer m, Buffer v, AdamScale scale) const {
  Copies copies(*this);
  const Buffer copy = copies.of(out);
  host_ops().adam_direction(copy, copies.of(m), copies.of(v), scale);
  copies.put_back(copy, out);
}

}  // namespace tacit
