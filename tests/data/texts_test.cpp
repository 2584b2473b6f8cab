#include "data/texts.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cstdlib>
#include <filesystem>

#include "refusal.h"
#include "scratch_folder.h"

namespace tacit::data::texts_test {
namespace {

using testing::ElementsAre;
using testing::HasSubstr;

class TextDirectory : public testing::Test {
 protected:
  Texts read(const std::string& kind, const std::string& more = "") const {
    return text_sources().make(kind + "(path=\"" + folder_.path().string() + "\"" + more + ")")->load(Key(0));
  }
  std::string failure(const std::string& kind, const std::string& more = "") const {
    return test::refusal_of([&] { return read(kind, more); });
  }

  ScratchFolder folder_;
};

// The vocabulary includes characters that occur only in the held-out text, like the single % in War and
// Peace.
TEST_F(TextDirectory, TokenizesByCharacter) {
  folder_.write("train.txt", "cab a\n");
  folder_.write("test.txt", "a%bba");
  const Texts texts = read("characters");
  EXPECT_EQ(texts.words, 6U);
  EXPECT_THAT(texts.train, ElementsAre(5, 3, 4, 1, 3, 0));
  EXPECT_THAT(texts.test, ElementsAre(3, 2, 4, 4, 3));
}

TEST_F(TextDirectory, TokenizesWordsByFrequency) {
  folder_.write("train.txt", "b a b\nb c\n");
  folder_.write("test.txt", "c d b");
  const Texts texts = read("words");
  EXPECT_EQ(texts.words, 5U);  // <unk> b <eos> a c
  EXPECT_THAT(texts.train, ElementsAre(1, 3, 1, 2, 1, 4, 2));
  EXPECT_THAT(texts.test, ElementsAre(4, 0, 1));
  EXPECT_THAT(read("words", ", max_vocab=2").train, ElementsAre(1, 0, 1, 0, 1, 0, 0));
}

TEST_F(TextDirectory, UsesVocabularyFile) {
  folder_.write("train.txt", "b a b\n");
  folder_.write("test.txt", "a c");
  folder_.write("words.txt", "a\nz\n");
  const Texts texts = read("words", ", vocabulary=\"" + (folder_.path() / "words.txt").string() + "\"");
  EXPECT_EQ(texts.words, 4U);
  EXPECT_THAT(texts.train, ElementsAre(0, 1, 0, 3));
}

TEST_F(TextDirectory, RejectsMissingOrEmptyText) {
  EXPECT_THAT(failure("words"), HasSubstr("train.txt"));
  folder_.write("train.txt", "");
  folder_.write("test.txt", "a");
  EXPECT_THAT(failure("words"), HasSubstr("too little text"));
}

TEST(Texts, HoldsOutLastTenthOfSingleFile) {
  const ScratchFolder folder;
  folder.write("all.txt", std::string(450, 'a') + " " + std::string(49, 'a'));
  const auto source =
      text_sources().make("characters(path=\"" + (folder.path() / "all.txt").string() + "\")");
  const Texts texts = source->load(Key(0));
  EXPECT_EQ(texts.train.size(), 450U);
  EXPECT_EQ(texts.test.size(), 50U);
}

TEST(Texts, LoadsRealDatasets) {
  const char* const folder = std::getenv("TACIT_DATA");
  const std::string data = folder == nullptr ? "" : folder;
  if (!std::filesystem::exists(data + "/wikitext-2")) GTEST_SKIP() << "TACIT_DATA does not contain wikitext-2";
  const auto shakespeare =
      text_sources().make("characters(path=\"" + data + "/tinyshakespeare/input.txt\")")->load(Key(0));
  EXPECT_EQ(shakespeare.words, 65U);
  EXPECT_EQ(shakespeare.train.size() + shakespeare.test.size(), 1115394U);
  const auto wiki = text_sources().make("words(path=\"" + data + "/wikitext-2\", max_vocab=100000)")->load(Key(0));
  EXPECT_EQ(wiki.words, 33278U);
  EXPECT_EQ(wiki.train.size(), 2088628U);
}

}  // namespace
}  // namespace tacit::data::texts_test
