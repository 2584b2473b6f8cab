#include "data/files.h"
#include "fuzz.h"

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  return fuzz(data, size, [](std::string_view text) {
    const tacit::data::Array array = tacit::data::parse_npy(text, "array");
    std::size_t count = 1;
    for (const std::size_t length : array.lengths) count *= length;
    for (std::size_t i = 0; i < array.size(); ++i) (void)array[i];
    must(array.size() == count, "the element count matches the shape");
  });
}
