// Tests the parts of `--share` that need no job. tests/python/share_test.py has the others.
#include <fcntl.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <fstream>

#include "backends/tcp/share/mirror.h"
#include "backends/tcp/share/save_watcher.h"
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
  Entry offer(const std::string& name, const std::string& content) {
    Digester digester;
    digester.add(content);
    Entry file{.name = name, .size = content.size(), .mode = 0644, .digest = digester.finish()};
    contents_[file.digest] = content;
    return file;
  }

  void download(const Manifest& files) {
    for (const Entry& file : files) {
      mirror_.receive(file, [this](const Entry& one, std::uint64_t offset, const ByteSink& sink) {
        downloaded_ += contents_[one.digest].substr(offset);
        sink(contents_[one.digest].substr(offset));
      });
    }
  }

  void update(const Manifest& files) {
    mirror_.reserve(files, {});
    download(files);
    mirror_.commit(files, true);
    mirror_.collect({});
  }

  void install(const Manifest& files) {
    validate(files, {root_});
    mirror_.install(files, [this](const Manifest& outdated) { download(outdated); });
  }

  std::string restored(Mirror::Version version = Mirror::Version::latest) {
    mirror_.restore(mirror_.manifest(version).value(), [](const auto&) {});
    return try_read_file(root_ / "model").value_or("missing");
  }

  const TempDirectory temporary_;
  const std::filesystem::path base_ = temporary_.path(), root_ = base_ / "out", directory_ = base_ / "mirror";
  Mirror mirror_{directory_, {root_}};
  std::map<std::string, std::string> contents_;
  std::string downloaded_;
};

TEST_F(Mirrors, KeepTwoCheckpointsAndDownloadOnlyWhatIsNew) {
  for (const char* model : {"1", "2", "3"}) update({offer("config", "c"), offer("model", model)});
  EXPECT_EQ(downloaded_, "c123");
  EXPECT_EQ(restored(), "3");
  EXPECT_EQ(restored(Mirror::Version::previous), "2");
  EXPECT_EQ(restored(), "2") << "a restored checkpoint becomes the latest";
  EXPECT_FALSE(exists(Mirror::object(directory_, offer("model", "1"))));
  EXPECT_EQ(try_read_file(root_ / ".tacit-old1/model"), "3");
}

TEST_F(Mirrors, DeleteOnlyTheirOwnCopiesOfOlderCheckpoints) {
  const auto saved = [this](const std::string& name, std::int64_t time_ns) {
    Entry file = offer(name, name);
    file.modified_ns = time_ns;
    return file;
  };
  install({saved("1/model", 1), saved("2/model", 2), saved("edited", 1), saved("moved/model", 1)});
  std::ofstream(root_ / "2/own") << "own";
  std::ofstream(root_ / "edited") << "EDITED";
  rename(root_ / "moved", base_ / "archive");
  create_directory_symlink(base_ / "archive", root_ / "moved");
  install({saved("0/model", 0)});
  EXPECT_TRUE(exists(root_ / "1/model")) << "the first machine has nothing newer";
  install({saved("3/model", 3)});
  for (const char* name : {"0", "1", "2/model"}) EXPECT_FALSE(exists(root_ / name)) << name;
  for (const char* name : {"2/own", "3/model", "edited", "moved/model"})
    EXPECT_TRUE(exists(root_ / name)) << name;
}

TEST_F(Mirrors, AreLockedWhileInUse) {
  const std::filesystem::path other = base_ / "other";
  {
    const Mirror mirror(other, {root_});
    EXPECT_TRUE(Mirror::is_locked(other));
  }
  EXPECT_FALSE(Mirror::is_locked(other));
}

TEST_F(Mirrors, ResumeAnInterruptedDownload) {
  update({offer("model", "old")});
  const Entry file = offer("model", "abcdef");
  const auto interrupted = [](const Entry&, std::uint64_t, const ByteSink& sink) {
    sink("abcd");
    fail("lost");
  };
  EXPECT_THROW(mirror_.receive(file, interrupted), Error);
  EXPECT_THROW(mirror_.commit({file}, true), Error);
  EXPECT_EQ(restored(), "old");
  update({file});
  EXPECT_EQ(downloaded_, "oldef");
  EXPECT_EQ(restored(), "abcdef");
}

TEST_F(Mirrors, RejectDamagedBytes) {
  const Entry file = offer("model", "good");
  contents_[file.digest] = "evil";
  EXPECT_THAT(error_of([&] { update({file}); }), HasSubstr("wrong checksum"));
  update({offer("model", "good")});
  EXPECT_EQ(restored(), "good");
  std::ofstream(Mirror::object(directory_, file)) << "rust";
  EXPECT_THAT(error_of([&] { restored(); }), HasSubstr("is damaged"));
  EXPECT_EQ(try_read_file(root_ / "model"), "good");
}

TEST_F(Mirrors, DropOnlyThePreviousCheckpointForSpace) {
  for (const char* model : {"1", "2"}) update({offer("model", model)});
  Entry huge = offer("model", "3");
  huge.size = std::filesystem::space(base_).capacity;
  EXPECT_THAT(error_of([&] { update({huge}); }), HasSubstr("MB of free space"));
  EXPECT_FALSE(mirror_.manifest(Mirror::Version::previous));
  EXPECT_EQ(restored(), "2");
}

TEST_F(Mirrors, APeerCannotWriteOutsideTheSharedPath) {
  const std::string outside = base_ / "outside";
  create_directories(root_);
  std::filesystem::create_directory(outside);
  std::filesystem::create_directory_symlink(outside, root_ / "own");
  Entry other_root = offer("a", "x"), path_as_digest = other_root, setuid = other_root;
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
    EXPECT_THROW(install(attack), Error) << attack.front().name;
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
  const Manifest one = {{.name = "model", .size = 1}}, two = {{.name = "model", .size = 2}};
  SaveWatcher watcher;
  EXPECT_FALSE(watcher.observe({{}, false, 1, 10})) << "there is no file";
  EXPECT_FALSE(watcher.observe({one, false, 5, 20}));
  EXPECT_FALSE(watcher.observe({one, false, 5, 90})) << "the script may still be saving";
  EXPECT_FALSE(watcher.observe({two, false, 6, 100}));
  EXPECT_FALSE(watcher.observe({two, false, 7, 101})) << "a thread may be between two files";
  EXPECT_FALSE(watcher.observe({two, true, 8, 110})) << "a file is open";
  EXPECT_FALSE(watcher.observe({two, false, 9, 120})) << "it may have been closed just now";
  EXPECT_TRUE(watcher.observe({two, false, 10, 122}));
}

}  // namespace
}  // namespace tacit::tcp
