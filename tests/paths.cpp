#include "paths.h"

namespace tacit::test {

std::string source_path(const std::string& path) {
  return TACIT_SOURCE_DIR + path;
}

std::string tacit_program() {
  return TACIT_PROGRAM;
}

std::string golden_node() {
  return TACIT_GOLDEN_NODE;
}

std::string external_loop_node() {
  return TACIT_EXTERNAL_LOOP_NODE;
}

}  // namespace tacit::test
