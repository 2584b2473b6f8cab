// The public data sets of the experiments, and their download.
#pragma once

#include <filesystem>
#include <string>
#include <string_view>
#include <vector>

namespace tacit::experiments {

struct RemoteFile {
  std::string url, sha256;
};

struct DataSet {
  std::string name;  // of its directory
  // A .tar.gz file is unpacked, without its top directory.
  std::vector<RemoteFile> files;
};

// Returns cifar10, mnist, tinyshakespeare or libsvm.
const DataSet& data_set(std::string_view name);

// Downloads a data set into a new subdirectory of `parent`, which appears only once it is complete and
// verified. A `mirror` is a URL with each file at NAME/FILE. Runs curl and tar. Throws RuntimeError.
void download(const DataSet& set, const std::filesystem::path& parent, const std::string& mirror);

}  // namespace tacit::experiments
