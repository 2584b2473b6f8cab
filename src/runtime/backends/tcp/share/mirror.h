// A machine's copies of the last two checkpoints. See docs/concepts/mirrors.md.
#pragma once

#include <optional>

#include "backends/tcp/share/file.h"
#include "backends/tcp/share/manifest.h"

namespace tacit::tcp {

// Returns the directory for these paths, within TACIT_MIRROR or else .tacit-mirror.
std::filesystem::path mirror_directory(const std::vector<std::string>& paths);

// A directory with one *object* for each content, named by its digest, and with a manifest for each
// checkpoint. An object gets its name only once it is complete, and a manifest only once all its objects are.
//
// An instance locks the directory, which several machines may share. All functions throw Error, which never
// damages the latest checkpoint.
class Mirror {
 public:
  enum class Version : unsigned char { latest, previous };
  // Passes on the bytes of a file from an offset.
  using Source = std::function<void(const Entry& file, std::uint64_t offset, const ByteSink& sink)>;

  // Waits for the lock. `stop` interrupts that, and all copies.
  Mirror(std::filesystem::path directory, Roots roots, std::stop_token stop = {});
  ~Mirror();

  [[nodiscard]] static std::filesystem::path object(const std::filesystem::path& directory,
                                                    const Entry& file) {
    return directory / file.digest;
  }
  // Returns whether the constructor would have to wait.
  [[nodiscard]] static bool is_locked(const std::filesystem::path& directory);
  [[nodiscard]] std::optional<Manifest> manifest(Version version) const;

  // Deletes the objects that belong neither to a checkpoint nor to `kept`.
  void collect(const Manifest& kept);
  // Ensures that there is room for the files, and for the script's next save. May drop the previous
  // checkpoint for that.
  void reserve(const Manifest& files, const Manifest& kept);
  // Returns the bytes of the files that have no object yet.
  [[nodiscard]] std::uint64_t missing_bytes(const Manifest& files) const;
  // Copies a file from its root, and returns its digest.
  std::string import(const Entry& file);
  // Imports the files that have no object, but are in the roots with the same content.
  void import_identical(const Manifest& files);
  // Gives a file its object, unless it has one. Continues an interrupted copy, and verifies the result.
  void receive(const Entry& file, const Source& source);
  // Makes the files the latest checkpoint. After a new save, the one that they replace becomes the previous.
  void commit(const Manifest& files, bool is_new_save);

  // Writes those entries to the roots that differ there. `fetch` must first give their files objects.
  // Then deletes the files that earlier calls have written, if newer ones have taken their place.
  void install(const Manifest& files, const std::function<void(const Manifest&)>& fetch);
  // Verifies a checkpoint, makes it the latest, and replaces the roots with it. `on_moved` first receives
  // the new places of their files.
  void restore(const Manifest& files, const std::function<void(const std::filesystem::path&)>& on_moved);

 private:
  [[nodiscard]] std::filesystem::path path_of(Version version) const;
  [[nodiscard]] std::filesystem::path partial(const Entry& file) const;
  [[nodiscard]] std::uint64_t received_bytes(const Entry& file) const;
  [[nodiscard]] bool is_installed(const Entry& entry, const Roots& roots) const;
  void remove_superseded(const Manifest& files, const Manifest& written);
  void write_manifest(const Manifest& files, const std::filesystem::path& path) const;
  [[nodiscard]] std::optional<Manifest> read_manifest(const std::filesystem::path& path) const;
  void write_file(const Entry& file, const Roots& roots);
  void write_link(const std::filesystem::path& path, const std::filesystem::path& target) const;
  [[nodiscard]] std::filesystem::path prepare_beside(const std::filesystem::path& path) const;
  void verify_object(const Entry& file, const std::string& digest);

  const std::filesystem::path directory_;
  const Roots roots_;
  const std::stop_token stop_;
  const File lock_;
};

}  // namespace tacit::tcp
