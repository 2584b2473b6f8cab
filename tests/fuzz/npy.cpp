#include "data/files.h"
#include "fuzz.h"

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  return fuzz(data, size, [](std::string_view text) {
    const tacit::data::IntArrayView array = tacit::data::parse_npy(text, "array");
    std::size_t count = 1;
    for (const std::size_t length : array.shape) count *= length;
    for (std::size_t i = 0; i < array.size(); ++i) (void)array[i];
    fuzz_check(array.size() == count, "the element count matches the shape");
  });
}
