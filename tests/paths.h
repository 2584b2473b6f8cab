// Paths of the files and programs that tests use.
#pragma once

#include <string>

namespace tacit::test {

// Returns the absolute path of a project file such as "/docs/reference/metrics.md".
std::string source_path(const std::string& path);
// Paths of built executables.
std::string tacit_program();
std::string golden_node();
std::string external_loop_node();

}  // namespace tacit::test
