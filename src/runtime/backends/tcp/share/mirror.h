// A machine's copies of the last two checkpoints. See docs/concepts/mirrors.md.
#pragma once

#include <optional>

#include "backends/tcp/share/checkpoint.h"
#include "backends/tcp/share/file.h"
#include "backends/tcp/share/share_settings.h"

namespace tacit::tcp {

// A directory to which a change moves the files that are in its way.
struct Aside {
  std::string path;
  std::vector<std::int64_t> times_ns = {};  // identify the files that belong in it; sorted

  auto fields() { return std::tie(path, times_ns); }
  bool operator==(const Aside&) const = default;
};

// What a machine remembers of its last start.
struct Ledger {
  std::uint64_t source = 0;  // the ID of the first machine's mirror
  // The save in this machine's mirror, if the first machine had its files without knowing its history.
  std::uint64_t known_save = 0;
  Manifest copies = {};  // that tacit has written to the shared paths, with their times on this disk
  // Of changes that have been interrupted. A later change fills these, so that no checkpoint is divided.
  std::vector<Aside> unfinished = {};
  // Of changes that have left files beside the moved ones, which may be the rest of the same checkpoint. If a
  // later change moves such a file, it adds a hard link here.
  std::vector<Aside> partial = {};

  auto fields() { return std::tie(source, known_save, copies, unfinished, partial); }
  bool operator==(const Ledger&) const = default;
};

// The latest checkpoint in the mirror of another list of paths.
struct OtherCheckpoint {
  ShareSettings settings;       // with those paths and their mirror
  SharedCheckpoint checkpoint;  // its files within this job's paths, as entries of this job's roots
};

// A private directory with one *object* for each content, named by its digest, and with a record for each
// checkpoint. An object gets its name only once it is complete, and a record only once all its objects are.
// A mirror reads the shared paths, but never changes them.
//
// An instance locks the directory, which several machines may share. All functions throw RuntimeError, which
// never damages the latest checkpoint.
class Mirror {
 public:
  enum class Version : unsigned char { latest, previous };
  // Passes on the bytes of a file from an offset.
  using Source = std::function<void(const ManifestEntry& file, std::uint64_t offset, const ByteSink& sink)>;

  // Creates the directory, or refuses one that is not this user's. Waits for the lock. `stop` interrupts
  // that, and all copies.
  explicit Mirror(const ShareSettings& settings, std::stop_token stop = {});
  ~Mirror();

  [[nodiscard]] static std::filesystem::path object(const std::filesystem::path& directory,
                                                    const ManifestEntry& file) {
    return directory / file.digest;
  }
  // Returns whether the constructor would have to wait.
  [[nodiscard]] static bool is_locked(const ShareSettings& settings);

  // Returns the ID that identifies this machine's files from one job to the next.
  [[nodiscard]] std::uint64_t id();
  [[nodiscard]] std::optional<SharedCheckpoint> checkpoint(Version version) const;
  [[nodiscard]] Ledger ledger() const;
  void set_ledger(const Ledger& ledger);
  // Records that the user has chosen this machine's files for the next start.
  void record_choice();
  // Returns whether there is such a record, and deletes it.
  bool take_choice();
  // Records the state in which a job that has finished leaves the shared paths. Does not lock the mirror.
  static void record_finish(const ShareSettings& settings);
  // Returns whether `files`, from scan(), are still in that state, and so contain no interrupted save.
  [[nodiscard]] bool has_finished_with(const Manifest& files) const;

  // Deletes the objects that belong neither to a checkpoint nor to `kept`.
  void collect(const Manifest& kept);
  // Ensures that there is room for the files, and for the script's next save. May drop the previous
  // checkpoint for that, but never the only one.
  void reserve(const Manifest& files, const Manifest& kept);
  // Returns the bytes of the files that have no object yet.
  [[nodiscard]] std::uint64_t missing_bytes(const Manifest& files) const;
  // Copies a file from its root, and returns its digest.
  std::string import(const ManifestEntry& file);
  // Imports the files that have no object, but are in the roots with the same content.
  void import_identical(const Manifest& files);
  // Gives a file its object, unless it has one. Continues an interrupted copy, and verifies the result.
  void receive(const ManifestEntry& file, const Source& source);
  // Passes on the bytes of a file's object, and then verifies them.
  void read(const ManifestEntry& file, const ByteSink& sink);

  // Makes a checkpoint the latest. If it has another save, the one that it replaces becomes the previous.
  void commit(const SharedCheckpoint& checkpoint);
  // Makes the latest checkpoint the previous, after the user has chosen to continue without it.
  void retire_latest();

  // Returns the latest checkpoints of this user's other mirrors that neither `files` nor a later save among
  // them replace. A job would otherwise overlook them, after its user has changed the list of paths.
  [[nodiscard]] std::vector<OtherCheckpoint> find_lost_in_others(const Manifest& files) const;
  // Like `retire_latest`, but does not lock that mirror, for which two jobs could wait on each other.
  static void retire(const OtherCheckpoint& other);

 private:
  [[nodiscard]] std::filesystem::path partial(const ManifestEntry& file) const;
  [[nodiscard]] std::uint64_t received_bytes(const ManifestEntry& file) const;
  void write_record(const std::filesystem::path& path, const std::string& bytes);

  const ShareSettings settings_;
  const std::filesystem::path directory_;
  const std::stop_token stop_;
  const File lock_;
};

// Returns whether the roots have a file with the entry's content, or a link to the same directory.
bool has_same_content(const ManifestEntry& entry, const Roots& roots, const std::stop_token& stop);

}  // namespace tacit::tcp
