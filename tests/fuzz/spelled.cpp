#include <string>

#include "base/spec.h"
#include "fuzz.h"

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  return fuzz(data, size, [](std::string_view text) {
    const tacit::ParsedSpec first = tacit::parse_spec(text);
    const std::string printed = tacit::print(first);
    const tacit::ParsedSpec second = tacit::parse_spec(printed);
    fuzz_check(second == first, "a printed spec round-trips");
    fuzz_check(tacit::print(second) == printed, "printing is canonical");
  });
}
