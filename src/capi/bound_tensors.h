// The tensors that a program has bound, of any type, as vectors of float32.
#pragma once

#include <map>
#include <optional>
#include <string>
#include <vector>

#include "math/ops.h"
#include "method/node_settings.h"
#include "tacit/device.h"

namespace tacit {

struct BoundTensor {
  std::string name;
  void* data = nullptr;
  std::size_t rows = 1, columns = 0;
  tacit_type type = TACIT_FLOAT32;

  [[nodiscard]] std::size_t size() const { return rows * columns; }
};
using BoundTensors = std::vector<BoundTensor>;

class ProgramMemory final : public ModelStorage {
 public:
  // Throws Error for a role or type that does not exist, and where sizes differ from what was bound before.
  void bind(int role, int number, std::span<const tacit_tensor> tensors);
  [[nodiscard]] const BoundTensors& tensors(tacit_role role) const;
  // Where the gradient of that tensor lies now. False: none have been bound yet, or the library cannot look
  // there.
  bool move_gradient(std::size_t tensor, void* data);
  // From now on tensors are read and written through these functions alone: they may lie on a device.
  void reach_through(const tacit_home& home);

  void connect(Engine& engine) override { ops_ = &engine.ops(); }
  Buffer place(std::size_t size) override;
  void fetch(Role role, std::size_t number, Buffer to) override;
  void fetch_gradient(std::size_t first, Buffer to) override;
  void put(Role role, std::size_t number, Buffer from) override;
  void add_over_shards(std::span<double> numbers) override;
  Number format(std::size_t tensor) const override;

 private:
  // Calls `body` for each of the program's roles, with its tensors and the part of the vector that they make.
  template <class Body>
  void each_role(Role role, std::size_t number, Buffer all, const Body& body) const;

  std::map<std::pair<int, int>, BoundTensors> bound_;  // by role and number
  std::optional<tacit_home> home_;
  const Ops* ops_ = &host_ops();
};

}  // namespace tacit
