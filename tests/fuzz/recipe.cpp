#include "method/recipe.h"

#include <string>

#include "fuzz.h"
#include "optimizers/optimizers.h"

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  return fuzz(data, size, [](std::string_view text) {
    const tacit::Recipe recipe = tacit::parse_recipe(text);
    const std::string printed = tacit::print(recipe);
    fuzz_check(tacit::print(tacit::parse_recipe(printed)) == printed, "a printed recipe round-trips");
    (void)tacit::make_method(recipe);
  });
}
