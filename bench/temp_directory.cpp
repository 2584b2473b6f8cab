#include "bench/temp_directory.h"

#include <cerrno>
#include <cstdlib>
#include <cstring>
#include <string>
#include <system_error>

#include "base/error.h"

namespace tacit::bench {

TempDirectory::TempDirectory() {
  std::string name = (std::filesystem::temp_directory_path() / "tacit-bench-XXXXXX").string();
  if (mkdtemp(name.data()) == nullptr) {
    fail("bench: cannot create directory {}: {}; set TMPDIR", name, std::strerror(errno));
  }
  path_ = name;
}

TempDirectory::~TempDirectory() {
  std::error_code ignored;
  std::filesystem::remove_all(path_, ignored);
}

}  // namespace tacit::bench
