#include "capi/bound_tensors.h"

#include <algorithm>
#include <array>
#include <cstddef>

#include "base/error.h"
#include "capi/device.h"
#include "kernels/float16.h"
#include "method/node_buffers.h"

namespace tacit {
namespace {

// This layout is part of the ABI.
static_assert(sizeof(void*) != 8 ||
              (sizeof(tacit_tensor) == 40 && offsetof(tacit_tensor, data) == 8 &&
               offsetof(tacit_tensor, rows) == 16 && offsetof(tacit_tensor, dtype) == 32));

constexpr std::array<const char*, 5> role_names = {"parameters", "gradients", "optimizer state",
                                                   "running means", "running variances"};

DType to_dtype(tacit_dtype type) {
  return type == TACIT_FLOAT16 ? DType::fp16 : DType::bf16;
}

// Converts the tensor's elements to float32, starting at element `first`.
void read(const BoundTensor& tensor, std::size_t first, Vec to) {
  if (tensor.data == nullptr) {
    std::fill(to.begin(), to.end(), 0.0F);
  } else if (tensor.dtype == TACIT_FLOAT32) {
    std::copy_n(static_cast<const float*>(tensor.data) + first, to.size(), to.begin());
  } else if (tensor.dtype == TACIT_FLOAT64) {
    const double* from = static_cast<const double*>(tensor.data) + first;
    std::transform(from, from + to.size(), to.begin(),
                   [](double value) { return static_cast<float>(value); });
  } else {
    constexpr std::size_t bytes = 2;  // per element
    kernels::unpack(to_dtype(tensor.dtype), static_cast<const std::byte*>(tensor.data) + bytes * first,
                    to.size(), to.data());
  }
}

void write(ConstVec from, const BoundTensor& tensor) {
  if (tensor.data == nullptr) return;
  if (tensor.dtype == TACIT_FLOAT32) {
    std::copy(from.begin(), from.end(), static_cast<float*>(tensor.data));
  } else if (tensor.dtype == TACIT_FLOAT64) {
    std::copy(from.begin(), from.end(), static_cast<double*>(tensor.data));
  } else {
    kernels::pack(to_dtype(tensor.dtype), from.data(), from.size(), static_cast<std::byte*>(tensor.data));
  }
}

BoundTensor copy_of(const tacit_tensor& tensor) {
  std::string name = tensor.name == nullptr ? "" : tensor.name;
  if (tensor.dtype < TACIT_FLOAT32 || tensor.dtype > TACIT_BFLOAT16)
    fail("bind: tensor '{}' has invalid dtype {}", name, tensor.dtype);
  return {std::move(name), tensor.data, tensor.rows, tensor.columns, static_cast<tacit_dtype>(tensor.dtype)};
}

// Statistics are bound as means and variances. The other roles have the same values in both enums.
std::span<const tacit_role> roles_of(Role role) {
  static_assert(static_cast<int>(Role::gradient) == TACIT_GRADIENTS &&
                static_cast<int>(Role::state) == TACIT_OPTIMIZER_STATE);
  static constexpr tacit_role roles[] = {TACIT_PARAMETERS, TACIT_GRADIENTS, TACIT_OPTIMIZER_STATE,
                                         TACIT_RUNNING_MEANS, TACIT_RUNNING_VARIANCES};
  if (role == Role::statistics) return std::span(roles).last(2);
  return std::span(roles).subspan(static_cast<std::size_t>(role), 1);
}

std::size_t size_of(const BoundTensors& tensors) {
  std::size_t size = 0;
  for (const BoundTensor& tensor : tensors) size += tensor.size();
  return size;
}

// Concatenates the tensors into `to`, skipping the first `skip` elements.
void read_all(const Ops& ops, const BoundTensors& tensors, std::size_t skip, Buffer to) {
  std::vector<float> staged;
  const Vec host_view = ops.host(to);
  if (host_view.empty()) staged.resize(to.size);
  Vec rest = host_view.empty() ? Vec(staged) : host_view;
  for (const BoundTensor& tensor : tensors) {
    const std::size_t first = std::min(skip, tensor.size());
    const std::size_t count = std::min(tensor.size() - first, rest.size());
    read(tensor, first, rest.first(count));
    rest = rest.subspan(count);
    skip -= first;
  }
  if (host_view.empty()) ops.write(staged, to);
}

void write_all(const Ops& ops, Buffer from, const BoundTensors& tensors) {
  std::vector<float> staged;
  ConstVec rest = on_host(ops, from, staged);
  for (const BoundTensor& tensor : tensors) {
    write(rest.first(tensor.size()), tensor);
    rest = rest.subspan(tensor.size());
  }
}

}  // namespace

void BoundStorage::bind(int role, int index, std::span<const tacit_tensor> tensors) {
  if (role < TACIT_PARAMETERS || role > TACIT_RUNNING_VARIANCES) fail("bind: {} is not a tacit_role", role);
  BoundTensors updated;
  for (const tacit_tensor& tensor : tensors) updated.push_back(copy_of(tensor));
  BoundTensors& existing = bound_[{role, index}];
  const auto same_size = [](const BoundTensor& a, const BoundTensor& b) { return a.size() == b.size(); };
  if (!existing.empty() &&
      !std::equal(existing.begin(), existing.end(), updated.begin(), updated.end(), same_size))
    fail("bind: the number and sizes of the {} must not change; open a new session for a different model",
         role_names[static_cast<std::size_t>(role)]);
  existing = std::move(updated);
}

const BoundTensors& BoundStorage::tensors(tacit_role role) const {
  static const BoundTensors none;
  const auto found = bound_.find({role, 0});
  return found == bound_.end() ? none : found->second;
}

void BoundStorage::set_callbacks(const tacit_storage& source) {
  const tacit_storage callbacks = copy_versioned(source);
  if (callbacks.read == nullptr || callbacks.write == nullptr)
    fail("tacit_storage: read and write must not be null");
  callbacks_ = callbacks;
}

template <class Body>
void BoundStorage::for_each_role(Role role, std::size_t index, Buffer all, const Body& body) const {
  std::size_t offset = 0;
  for (const tacit_role c_role : roles_of(role)) {
    const auto found = bound_.find({c_role, static_cast<int>(index)});
    if (found == bound_.end()) continue;
    const std::size_t size = size_of(found->second);
    if (offset + size <= all.size) body(c_role, found->second, all.slice(offset, size));
    offset += size;
  }
  if (offset == all.size) return;
  fail<ErrorKind::invalid_argument>(
      "the method needs {} elements of {}, but {} are bound; bind tensors with the shapes of the parameters",
      all.size, role_names[static_cast<std::size_t>(roles_of(role).front())], offset);
}

Buffer BoundStorage::contiguous_parameters(std::size_t size) {
  float* data = callbacks_ && callbacks_->flat_parameters != nullptr
                    ? callbacks_->flat_parameters(callbacks_->user, size)
                    : nullptr;
  return data == nullptr ? Buffer{} : Buffer{data, size};
}

void BoundStorage::fetch(Role role, std::size_t index, Buffer to) {
  for_each_role(role, index, to, [&](tacit_role c_role, const BoundTensors& tensors, Buffer part) {
    if (!callbacks_) return read_all(*ops_, tensors, 0, part);
    const tacit_buffer buffer = to_c_buffer(part);
    if (callbacks_->read(callbacks_->user, c_role, static_cast<int>(index), &buffer) != 0)
      fail<ErrorKind::callback>("tacit_storage.read failed for the {}", role_names[c_role]);
  });
}

void BoundStorage::fetch_gradient(std::size_t first, Buffer to) {
  const BoundTensors& gradients = tensors(TACIT_GRADIENTS);
  if (to.size == size_of(gradients) || callbacks_) return fetch(Role::gradient, 0, to);
  read_all(*ops_, gradients, first, to);
}

bool BoundStorage::rebind_gradient(std::size_t tensor, void* data) {
  const auto found = bound_.find({TACIT_GRADIENTS, 0});
  if (callbacks_ || found == bound_.end() || tensor >= found->second.size()) return false;
  found->second[tensor].data = data;
  return true;
}

void BoundStorage::sum_over_shards(std::span<double> values) {
  if (!callbacks_ || callbacks_->sum_over_shards == nullptr) return;
  if (callbacks_->sum_over_shards(callbacks_->user, values.data(), values.size()) != 0)
    fail<ErrorKind::callback>("tacit_storage.sum_over_shards failed");
}

DType BoundStorage::format(std::size_t tensor) const {
  const tacit_dtype type = tensors(TACIT_PARAMETERS)[tensor].dtype;
  return type == TACIT_FLOAT16 || type == TACIT_BFLOAT16 ? to_dtype(type) : DType::float32;
}

void BoundStorage::put(Role role, std::size_t index, Buffer from) {
  for_each_role(role, index, from, [&](tacit_role c_role, const BoundTensors& tensors, Buffer part) {
    if (!callbacks_) return write_all(*ops_, part, tensors);
    const tacit_buffer buffer = to_c_buffer(part);
    if (callbacks_->write(callbacks_->user, c_role, static_cast<int>(index), &buffer) != 0)
      fail<ErrorKind::callback>("tacit_storage.write failed for the {}", role_names[c_role]);
  });
}

}  // namespace tacit
