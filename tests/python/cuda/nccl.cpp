// NCCL over shared memory. A call blocks until all ranks have made it, and aborts if they disagree.
#include <fcntl.h>
#include <nccl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <bit>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <set>
#include <utility>
#include <vector>

#include "stand_in.h"

namespace {

constexpr int max_ranks = 16;
constexpr size_t max_bytes = 64 << 20;

enum class Operation { all_reduce, reduce, broadcast, all_gather, reduce_scatter };

struct Call {
  Operation operation;
  size_t size;  // of each rank's input
  ncclDataType_t type;
  int root;

  bool operator==(const Call&) const = default;
};

struct Slot {
  int device;
  Call call;
  std::pair<int, int> split;  // the color and the key
  std::array<char, max_bytes> input;
};

// Carries the messages from one rank to another, a piece at a time.
struct Pipe {
  std::atomic<bool> is_full;
  size_t message_bytes;
  std::array<char, 1 << 20> piece;
};

struct SharedMemory {
  std::array<std::array<Pipe, max_ranks>, max_ranks> pipes;  // by sender, then by receiver
  std::atomic<long> arrivals;
  std::array<Slot, max_ranks> slots;
};

}  // namespace

struct ncclComm {
  SharedMemory* shared;
  int size, rank, device;
  long awaited_arrivals = 0;

  [[nodiscard]] Slot& slot(int of_rank) const { return shared->slots[of_rank]; }
};

namespace {

[[noreturn]] void fail(const char* reason) {
  std::fprintf(stderr, "NCCL stand-in: %s\n", reason);
  std::abort();
}

constexpr double timeout_s = 280;

void barrier(ncclComm_t group) {
  group->awaited_arrivals += group->size;
  ++group->shared->arrivals;
  for (const double begin_s = now_s(); group->shared->arrivals < group->awaited_arrivals; usleep(500)) {
    if (now_s() > begin_s + timeout_s) fail("a rank has not arrived");
  }
}

size_t size_of(ncclDataType_t type) {
  if (type == ncclInt8 || type == ncclUint8) return 1;
  if (type == ncclFloat16 || type == ncclBfloat16) return 2;
  return type == ncclInt64 || type == ncclUint64 || type == ncclFloat64 ? 8 : 4;
}

// Publishes this rank's input. Returns false if no data moves.
bool share(ncclComm_t group, const Call& call, const void* input, cudaStream_t stream) {
  const size_t bytes = call.size * size_of(call.type);
  count(launches);
  count(nccl_bytes, static_cast<long>(bytes) * (call.operation == Operation::all_gather ? group->size : 1));
  if (bytes > 0 && (location_of(input) != group->device || device_of(stream) != group->device))
    fail("a buffer or a stream is on another device");
  if (stand_in_moves_data == 0) return false;
  if (bytes > max_bytes) fail("a buffer is too large");
  barrier(group);
  group->slot(group->rank).call = call;
  std::memcpy(group->slot(group->rank).input.data(), input, bytes);
  barrier(group);
  for (int rank = 0; rank < group->size; ++rank) {
    if (group->slot(rank).call != call) fail("the ranks' calls differ");
  }
  return true;
}

// A send or a receive. As with NCCL, a send does not complete without its receive.
struct Transfer {
  Pipe* pipe;
  bool is_send;
  char* data;
  size_t bytes;
  size_t done = 0;

  // Moves a piece if it can. Returns whether the transfer is complete.
  bool advance() {
    if (pipe->is_full == is_send) return false;
    if (done == bytes) return true;
    const size_t size = std::min(bytes - done, pipe->piece.size());
    if (is_send) {
      pipe->message_bytes = bytes;
      std::memcpy(pipe->piece.data(), data + done, size);
    } else {
      if (pipe->message_bytes != bytes) fail("a send and its receive have different sizes");
      std::memcpy(data + done, pipe->piece.data(), size);
    }
    done += size;
    pipe->is_full = is_send;
    return !is_send && done == bytes;
  }
};

thread_local int batch_depth = 0;
thread_local std::vector<Transfer> batch;

// Runs the transfers of a batch together, and those of one pipe in order.
void complete_batch() {
  if (batch_depth > 0 || batch.empty()) return;
  count(launches);
  if (stand_in_moves_data == 0) batch.clear();
  for (const double begin_s = now_s(); !batch.empty(); usleep(100)) {
    if (now_s() > begin_s + timeout_s) fail("sends and receives have deadlocked");
    std::set<Pipe*> busy;
    for (auto transfer = batch.begin(); transfer != batch.end();) {
      const bool is_complete = busy.insert(transfer->pipe).second && transfer->advance();
      transfer = is_complete ? batch.erase(transfer) : std::next(transfer);
    }
  }
}

ncclResult_t post(ncclComm_t group, const Transfer& transfer, cudaStream_t stream) {
  if (transfer.bytes == 0) return ncclSuccess;
  if (location_of(transfer.data) != group->device || device_of(stream) != group->device)
    fail("a buffer or a stream is on another device");
  if (transfer.is_send) count(nccl_bytes, static_cast<long>(transfer.bytes));
  batch.push_back(transfer);
  complete_batch();
  return ncclSuccess;
}

class Bfloat16 {
 public:
  explicit Bfloat16(double value) {
    const auto bits = std::bit_cast<std::uint32_t>(static_cast<float>(value));
    bits_ = value != value ? 0x7fc0 : (bits + 0x7fff + (bits >> 16 & 1)) >> 16;
  }
  explicit operator double() const { return std::bit_cast<float>(std::uint32_t{bits_} << 16); }

 private:
  std::uint16_t bits_;
};

double combine(ncclRedOp_t operation, double first, double second) {
  if (operation == ncclMax) return std::max(first, second);
  if (operation == ncclMin) return std::min(first, second);
  return operation == ncclProd ? first * second : first + second;
}

template <class Element>
void reduce_as(ncclComm_t group, void* output, size_t first, size_t size, ncclRedOp_t operation) {
  const auto element = [&](int rank, size_t i) {
    return static_cast<double>(reinterpret_cast<Element*>(group->slot(rank).input.data())[first + i]);
  };
  for (size_t i = 0; i < size; ++i) {
    double result = element(0, i);
    for (int rank = 1; rank < group->size; ++rank) result = combine(operation, result, element(rank, i));
    static_cast<Element*>(output)[i] = Element(operation == ncclAvg ? result / group->size : result);
  }
}

void reduce(ncclComm_t group, void* output, size_t first, size_t size, ncclDataType_t type,
            ncclRedOp_t operation) {
  if (operation > ncclAvg) fail("custom reductions are not emulated");
  auto* function = reduce_as<std::uint8_t>;
  if (size_of(type) == 4) function = type == ncclFloat32 ? reduce_as<float> : reduce_as<std::int32_t>;
  if (size_of(type) == 8) function = type == ncclFloat64 ? reduce_as<double> : reduce_as<std::int64_t>;
  if (size_of(type) == 2) function = type == ncclBfloat16 ? reduce_as<Bfloat16> : reduce_as<_Float16>;
  function(group, output, first, size, operation);
}

}  // namespace

extern "C" {

ncclResult_t ncclGetVersion(int* version) {
  *version = NCCL_VERSION_CODE;
  return ncclSuccess;
}
const char* ncclGetErrorString(ncclResult_t) {
  return "";
}
const char* ncclGetLastError(ncclComm_t) {
  return "";
}
ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  *id = {};
  std::snprintf(id->internal, sizeof id->internal, "/tacit-nccl-%d-%.6f", getpid(), now_s());
  return ncclSuccess;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* result, int size, ncclUniqueId id, int rank, ncclConfig_t*) {
  const int file = shm_open(id.internal, O_CREAT | O_RDWR, 0600);
  if (ftruncate(file, sizeof(SharedMemory)) != 0) fail("cannot create shared memory");
  void* const memory = mmap(nullptr, sizeof(SharedMemory), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  close(file);
  auto* const group = new ncclComm{static_cast<SharedMemory*>(memory), size, rank, current_device()};
  group->slot(rank).device = group->device;
  barrier(group);
  shm_unlink(id.internal);
  for (int other = 0; other < rank; ++other) {
    if (group->slot(other).device == group->device) fail("two ranks share a GPU");
  }
  *result = group;
  return ncclSuccess;
}
ncclResult_t ncclCommInitRank(ncclComm_t* result, int size, ncclUniqueId id, int rank) {
  return ncclCommInitRankConfig(result, size, id, rank, nullptr);
}
ncclResult_t ncclCommInitRankScalable(ncclComm_t* result, int size, int rank, int, ncclUniqueId* ids,
                                      ncclConfig_t*) {
  return ncclCommInitRank(result, size, ids[0], rank);
}

// The new group takes the ID of its member with the lowest rank in the parent.
ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t* result, ncclConfig_t*) {
  ncclUniqueId id;
  ncclGetUniqueId(&id);
  barrier(parent);
  parent->slot(parent->rank).split = {color, key};
  std::memcpy(parent->slot(parent->rank).input.data(), &id, sizeof id);
  barrier(parent);
  int size = 0;
  int rank = 0;
  for (int other = 0; other < parent->size; ++other) {
    const auto [other_color, other_key] = parent->slot(other).split;
    if (other_color != color) continue;
    if (size++ == 0) std::memcpy(&id, parent->slot(other).input.data(), sizeof id);
    if (std::pair(other_key, other) < std::pair(key, parent->rank)) ++rank;
  }
  *result = nullptr;
  return color < 0 ? ncclSuccess : ncclCommInitRank(result, size, id, rank);
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t, ncclResult_t* error) {
  *error = ncclSuccess;
  return ncclSuccess;
}
ncclResult_t ncclCommCount(const ncclComm_t group, int* size) {
  *size = group->size;
  return ncclSuccess;
}
ncclResult_t ncclCommUserRank(const ncclComm_t group, int* rank) {
  *rank = group->rank;
  return ncclSuccess;
}
ncclResult_t ncclCommCuDevice(const ncclComm_t group, int* device) {
  *device = group->device;
  return ncclSuccess;
}

ncclResult_t ncclAllReduce(const void* input, void* output, size_t size, ncclDataType_t type,
                           ncclRedOp_t operation, ncclComm_t group, cudaStream_t stream) {
  if (share(group, {Operation::all_reduce, size, type, 0}, input, stream))
    reduce(group, output, 0, size, type, operation);
  return ncclSuccess;
}
ncclResult_t ncclReduce(const void* input, void* output, size_t size, ncclDataType_t type,
                        ncclRedOp_t operation, int root, ncclComm_t group, cudaStream_t stream) {
  if (share(group, {Operation::reduce, size, type, root}, input, stream) && root == group->rank)
    reduce(group, output, 0, size, type, operation);
  return ncclSuccess;
}
ncclResult_t ncclBroadcast(const void* input, void* output, size_t size, ncclDataType_t type, int root,
                           ncclComm_t group, cudaStream_t stream) {
  if (share(group, {Operation::broadcast, size, type, root}, input, stream))
    std::memcpy(output, group->slot(root).input.data(), size * size_of(type));
  return ncclSuccess;
}
ncclResult_t ncclBcast(void* buffer, size_t size, ncclDataType_t type, int root, ncclComm_t group,
                       cudaStream_t stream) {
  return ncclBroadcast(buffer, buffer, size, type, root, group, stream);
}
ncclResult_t ncclAllGather(const void* input, void* output, size_t size, ncclDataType_t type,
                           ncclComm_t group, cudaStream_t stream) {
  if (!share(group, {Operation::all_gather, size, type, 0}, input, stream)) return ncclSuccess;
  const size_t bytes = size * size_of(type);
  for (int rank = 0; rank < group->size; ++rank)
    std::memcpy(static_cast<char*>(output) + rank * bytes, group->slot(rank).input.data(), bytes);
  return ncclSuccess;
}
ncclResult_t ncclReduceScatter(const void* input, void* output, size_t size, ncclDataType_t type,
                               ncclRedOp_t operation, ncclComm_t group, cudaStream_t stream) {
  if (share(group, {Operation::reduce_scatter, size * group->size, type, 0}, input, stream))
    reduce(group, output, size * group->rank, size, type, operation);
  return ncclSuccess;
}
ncclResult_t ncclGroupStart() {
  ++batch_depth;
  return ncclSuccess;
}
ncclResult_t ncclGroupEnd() {
  --batch_depth;
  complete_batch();
  return ncclSuccess;
}
ncclResult_t ncclSend(const void* input, size_t size, ncclDataType_t type, int peer, ncclComm_t group,
                      cudaStream_t stream) {
  char* const data = static_cast<char*>(const_cast<void*>(input));
  return post(group, {&group->shared->pipes[group->rank][peer], true, data, size * size_of(type)}, stream);
}
ncclResult_t ncclRecv(void* output, size_t size, ncclDataType_t type, int peer, ncclComm_t group,
                      cudaStream_t stream) {
  char* const data = static_cast<char*>(output);
  return post(group, {&group->shared->pipes[peer][group->rank], false, data, size * size_of(type)}, stream);
}
}

// These variants have a further argument at the end, which the stand-in ignores.
#define ALIAS_WITH_CONFIG(name) \
  __asm__(".globl " #name "Config; .type " #name "Config, @function; .set " #name "Config, " #name)
ALIAS_WITH_CONFIG(ncclAllReduce);
ALIAS_WITH_CONFIG(ncclReduce);
ALIAS_WITH_CONFIG(ncclBroadcast);
ALIAS_WITH_CONFIG(ncclAllGather);
ALIAS_WITH_CONFIG(ncclReduceScatter);
