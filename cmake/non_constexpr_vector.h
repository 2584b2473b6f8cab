// Lets clang-tidy parse LibTorch 1.13 as C++20. LibTorch uses std::vector<IValue> before it defines IValue,
// and clang instantiates constexpr members at their first use, so this header declares them as in C++17.
#pragma once
#pragma GCC system_header

#include <memory>  // the headers that <vector> depends on must remain constexpr

#pragma push_macro("_GLIBCXX20_CONSTEXPR")
#undef _GLIBCXX20_CONSTEXPR
#define _GLIBCXX20_CONSTEXPR
#define __fill_a1 fill_bits  // <memory> has already declared this helper of vector<bool> as constexpr
#include <vector>
#undef __fill_a1
#pragma pop_macro("_GLIBCXX20_CONSTEXPR")
