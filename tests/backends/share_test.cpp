// Tests the parts of `--share` that need no job. tests/python/share_test.py and tests/share have
// the others.
#include <fcntl.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <fstream>

#include "backends/tcp/share/save_watcher.h"
#include "backends/tcp/share/shared_paths.h"
#include "base/system.h"
#include "error_of.h"
#include "temp_directory.h"

namespace tacit::tcp {
namespace {

using tacit::test::error_of;
using testing::HasSubstr;

class Mirrors : public testing::Test {
 protected:
  // Returns the entry of a file that the peer has.
  ManifestEntry offer(const std::string& name, const std::string& content, std::int64_t time_s = 0) {
    Digester digester;
    digester.add(content);
    ManifestEntry file{.name = name,
                       .size = content.size(),
                       .modified_ns = time_s * ns_per_s,
                       .mode = 0644,
                       .digest = digester.finish()};
    contents_[file.digest] = content;
    return file;
  }

  void download(const Manifest& files) {
    for (const ManifestEntry& file : files) {
      mirror_.receive(file, [this](const ManifestEntry& entry, std::uint64_t offset, const ByteSink& sink) {
        downloaded_ += contents_[entry.digest].substr(offset);
        sink(contents_[entry.digest].substr(offset));
      });
    }
  }

  void update(const Manifest& files, const Manifest& local_files = {}) {
    mirror_.reserve(files, {});
    download(files);
    Save save{.source = source, .files = files, .min_bytes = 1};
    save.follow({});
    mirror_.commit({files, save, local_files});
    mirror_.collect({});
  }

  SharedPaths paths() {
    return {settings_, mirror_, [this](const std::string& text) { notices_ += text; }};
  }

  void install(const Manifest& files) {
    validate(files, {root_});
    paths().install({files, Save{.source = source}}, paths().find_outdated(files), {},
                    [this](const Manifest& outdated) { download(outdated); });
  }

  std::string restored(Mirror::Version version = Mirror::Version::latest) {
    paths().restore(mirror_.checkpoint(version).value());
    return try_read_file(root_ / "model").value_or("missing");
  }

  void create(const std::string& name, const std::string& content) const {
    create_directories((root_ / name).parent_path());
    std::ofstream(root_ / name) << content;
  }

  [[nodiscard]] ShareSettings settings_with(const std::filesystem::path& mirror) const {
    ShareSettings settings({root_});
    settings.mirror = mirror;
    return settings;
  }

  static constexpr std::uint64_t source = 7;
  const TempDirectory temporary_;
  const std::filesystem::path base_ = canonical(temporary_.path());
  const std::filesystem::path root_ = base_ / "out";
  const std::filesystem::path aside_ = base_ / ".tacit-old1";
  const std::filesystem::path directory_ = base_ / "mirror";
  const ShareSettings settings_ = settings_with(directory_);
  Mirror mirror_{settings_};
  std::map<std::string, std::string> contents_;
  std::string downloaded_;
  std::string notices_;
};

TEST_F(Mirrors, KeepTwoCheckpointsAndDownloadOnlyWhatIsNew) {
  for (const char* model : {"1", "2", "3"}) update({offer("config", "c"), offer("model", model)});
  EXPECT_EQ(downloaded_, "c123");
  EXPECT_EQ(restored(), "3");
  EXPECT_EQ(restored(Mirror::Version::previous), "2");
  EXPECT_FALSE(exists(Mirror::object(directory_, offer("model", "1"))));
  EXPECT_EQ(try_read_file(aside_ / "out/model"), "3");
  EXPECT_FALSE(exists(aside_ / "out/config")) << "it does not differ";
}

TEST_F(Mirrors, DeleteOnlyTheirOwnCopiesThatANewerCheckpointHasReplaced) {
  install({offer("1/model", "1", 1), offer("2/model", "2", 2), offer("4/model", "torn", 4),
           offer("edited", "e", 1), offer("moved/model", "m", 1)});
  create("2/own", "own");
  create("edited", "E");
  rename(root_ / "moved", base_ / "archive");
  create_directory_symlink(base_ / "archive", root_ / "moved");
  update({offer("3/model", "3", 3)});
  install({offer("3/model", "3", 3)});
  for (const char* name : {"1", "2/model"}) {
    EXPECT_FALSE(exists(root_ / name)) << name;
    EXPECT_FALSE(exists(aside_ / "out" / name)) << name;
  }
  EXPECT_FALSE(exists(root_ / "4"));
  EXPECT_EQ(try_read_file(aside_ / "out/4/model"), "torn") << "no complete checkpoint is newer";
  for (const char* name : {"2/own", "3/model", "edited", "moved/model"})
    EXPECT_TRUE(exists(root_ / name)) << name;
}

TEST_F(Mirrors, MoveFilesBackWithoutOverwritingAny) {
  create("model", "own");
  install({offer("model", "first")});
  EXPECT_THAT(notices_, HasSubstr("--from " + aside_.string()));
  paths().move_back(aside_);
  EXPECT_EQ(try_read_file(root_ / "model"), "own");
  EXPECT_EQ(try_read_file(base_ / ".tacit-old2/out/model"), "first");
  EXPECT_TRUE(is_empty(aside_));
  EXPECT_THAT(error_of([&] { paths().move_back(root_); }), HasSubstr("is not a directory to which"));
}

TEST_F(Mirrors, MoveBackAWholeCheckpointThatTwoStartsHaveReplaced) {
  create("model", "own model");
  create("optimizer", "own optimizer");
  install({offer("model", "torn")});
  EXPECT_EQ(try_read_file(root_ / "optimizer"), "own optimizer");
  install({offer("model", "first"), offer("optimizer", "first")});
  paths().move_back(aside_);
  EXPECT_EQ(try_read_file(root_ / "model"), "own model");
  EXPECT_EQ(try_read_file(root_ / "optimizer"), "own optimizer");
}

TEST_F(Mirrors, RestoreMovesOnlyThePartsOfLaterCheckpoints) {
  for (const char* name : {"1/rank1", "2/rank1", "2/model", "rank1.log"}) create(name, name);
  create_directory(root_ / "3");
  update({offer("1/model", "1", 1)}, {{.name = "1/rank1"}});
  restored();
  for (const char* name : {"1/model", "1/rank1", "rank1.log"}) EXPECT_TRUE(exists(root_ / name)) << name;
  for (const char* name : {"2", "3"}) EXPECT_FALSE(exists(root_ / name)) << name;
  EXPECT_EQ(try_read_file(aside_ / "out/2/rank1"), "2/rank1");
}

TEST_F(Mirrors, AreLockedWhileInUse) {
  const ShareSettings other = settings_with(base_ / "other");
  {
    const Mirror mirror(other);
    EXPECT_TRUE(Mirror::is_locked(other));
  }
  EXPECT_FALSE(Mirror::is_locked(other));
}

TEST_F(Mirrors, BelongToTheirUserAlone) {
  EXPECT_EQ(status(directory_).permissions(), std::filesystem::perms::owner_all);
  create_directory_symlink(directory_, base_ / "link");
  const std::filesystem::path foreign = geteuid() == 0 ? base_ / "link" : "/usr";
  for (const std::filesystem::path& path : {base_ / "link", foreign})
    EXPECT_THAT(error_of([&] { Mirror{settings_with(path)}; }), HasSubstr("belongs to another user"));
  create_directory(base_ / "public");
  permissions(base_ / "public", std::filesystem::perms::all);
  EXPECT_THAT(error_of([&] { Mirror{settings_with(base_ / "public/mirror")}; }), HasSubstr("could replace"));
}

TEST_F(Mirrors, ResumeAnInterruptedDownload) {
  update({offer("model", "old")});
  const ManifestEntry file = offer("model", "abcdef");
  const auto interrupted = [](const ManifestEntry&, std::uint64_t, const ByteSink& sink) {
    sink("abcd");
    fail("lost");
  };
  EXPECT_THROW(mirror_.receive(file, interrupted), RuntimeError);
  EXPECT_THROW(mirror_.commit({{file}, {}}), RuntimeError);
  EXPECT_EQ(restored(), "old");
  update({file});
  EXPECT_EQ(downloaded_, "oldef");
  EXPECT_EQ(restored(), "abcdef");
}

TEST_F(Mirrors, RejectDamagedBytes) {
  const ManifestEntry file = offer("model", "good");
  contents_[file.digest] = "evil";
  EXPECT_THAT(error_of([&] { update({file}); }), HasSubstr("wrong checksum"));
  update({offer("config", "new"), offer("model", "good")});
  create("config", "old");
  std::ofstream(Mirror::object(directory_, file)) << "rust";
  EXPECT_THAT(error_of([&] { restored(); }), HasSubstr("is damaged"));
  EXPECT_EQ(try_read_file(root_ / "config"), "old") << "no file moves before all replacements are written";
  EXPECT_EQ(std::distance(std::filesystem::directory_iterator(root_), {}), 1);
}

TEST_F(Mirrors, DropOnlyThePreviousCheckpointForSpace) {
  for (const char* model : {"1", "2"}) update({offer("model", model)});
  ManifestEntry huge = offer("model", "3");
  huge.size = std::filesystem::space(base_).capacity;
  EXPECT_THAT(error_of([&] { update({huge}); }), HasSubstr("MB of free space"));
  EXPECT_FALSE(mirror_.checkpoint(Mirror::Version::previous));
  EXPECT_EQ(restored(), "2");
  mirror_.retire_latest();
  EXPECT_THROW(update({huge}), RuntimeError);
  EXPECT_TRUE(mirror_.checkpoint(Mirror::Version::previous)) << "it is the only one";
}

TEST_F(Mirrors, APeerCannotWriteOutsideTheSharedPath) {
  const std::string outside = base_ / "outside";
  create_directories(root_);
  std::filesystem::create_directory(outside);
  std::filesystem::create_directory_symlink(outside, root_ / "own");
  ManifestEntry other_root = offer("a", "x"), path_as_digest = other_root, setuid = other_root;
  other_root.root = 1;
  path_as_digest.digest.replace(0, 11, "../outside/");
  setuid.mode = 04755;
  const std::vector<Manifest> attacks = {{offer("../outside/a", "x")},
                                         {offer("b/../../outside/a", "x")},
                                         {offer(outside + "/a", "x")},
                                         {offer(std::string("..\0/a", 5), "x")},
                                         {offer("own/a", "x")},
                                         {offer("own/b/a", "x")},
                                         {offer(".tacit-mirror/latest", "x")},
                                         {{0, "link", "../outside"}},
                                         {{0, "link", outside}},
                                         {{0, "own/link", "."}},
                                         {{0, "link", "own"}, {0, "link/a", "."}},
                                         {other_root},
                                         {path_as_digest},
                                         {setuid}};
  for (const Manifest& attack : attacks) {
    EXPECT_THROW(install(attack), RuntimeError) << attack.front().name;
    EXPECT_TRUE(std::filesystem::is_empty(outside)) << attack.front().name;
  }
}

TEST_F(Mirrors, AnOpenFileHasAWriter) {
  const std::filesystem::path path = base_ / "model";
  {
    const File file(path, O_WRONLY | O_CREAT);
    EXPECT_TRUE(has_writer(path));
  }
  const File reader(path, O_RDONLY);
  EXPECT_FALSE(has_writer(path));
}

TEST(SaveWatcher, NeedsAStepAndAPauseAfterTheLastChange) {
  const Manifest saved = {{.name = "model", .size = 1}}, two = {{.name = "model", .size = 2}};
  SaveWatcher watcher(2);
  EXPECT_FALSE(watcher.observe({{}, false, 1, 10})) << "there is no file";
  EXPECT_FALSE(watcher.observe({saved, false, 5, 20}));
  EXPECT_FALSE(watcher.observe({saved, false, 5, 90})) << "the script may still be saving";
  EXPECT_FALSE(watcher.observe({two, false, 6, 100}));
  EXPECT_FALSE(watcher.observe({two, false, 7, 101})) << "a thread may be between two files";
  EXPECT_FALSE(watcher.observe({two, true, 8, 110})) << "a file is open";
  EXPECT_FALSE(watcher.observe({two, false, 9, 120})) << "it may have been closed just now";
  EXPECT_TRUE(watcher.observe({two, false, 10, 122}));
}

}  // namespace
}  // namespace tacit::tcp
