// A lower bound for a codec: moving the bytes that it reads and writes, on one thread.
#pragma once

#include <cstddef>

#include "bench/probe.h"

namespace tacit::bench {

enum class Pass : unsigned char {
  none,
  read,         // read each element
  update,       // read and write in place
  add,          // add another buffer: two reads and a write
  halve,        // read, and write half the bytes with non-temporal stores
  quarter,      // read, and write a quarter of the bytes with non-temporal stores
  add_quarter,  // add, and write a quarter of the bytes with non-temporal stores
};

// Returns the bytes of memory traffic per element.
int bytes_per_element(Pass pass);

class Traffic {
 public:
  explicit Traffic(std::size_t count);

  void move(Pass pass);
  [[nodiscard]] std::size_t count() const { return from_.floats().size(); }

 private:
  HugePages from_, to_, narrow_;
};

}  // namespace tacit::bench
