// Paths of the files and programs that tests use.
#pragma once

#include <string>

namespace tacit::test {

// Returns the absolute path of a project file such as "/docs/reference/metrics.md".
std::string source(const std::string& path);
// Paths of built executables.
std::string tacit_program();
std::string law_node();
std::string guest_node();

}  // namespace tacit::test
