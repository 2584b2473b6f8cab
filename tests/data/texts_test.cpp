#include "data/texts.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cstdlib>
#include <filesystem>

#include "error_of.h"
#include "temp_directory.h"

namespace tacit::data::texts_test {
namespace {

using testing::ElementsAre;
using testing::HasSubstr;

class TextDirectory : public testing::Test {
 protected:
  TextDataset read(const std::string& kind, const std::string& extra_args = "") const {
    return text_sources()
        .make(kind + "(path=\"" + directory_.path().string() + "\"" + extra_args + ")")
        ->load(Key(0));
  }
  std::string failure(const std::string& kind, const std::string& extra_args = "") const {
    return test::error_of([&] { return read(kind, extra_args); });
  }

  TempDirectory directory_;
};

// The vocabulary includes characters that occur only in the held-out text, like the single % in War and
// Peace.
TEST_F(TextDirectory, TokenizesByCharacter) {
  directory_.write("train.txt", "cab a\n");
  directory_.write("test.txt", "a%bba");
  const TextDataset texts = read("characters");
  EXPECT_EQ(texts.vocab_size, 6U);
  EXPECT_THAT(texts.train, ElementsAre(5, 3, 4, 1, 3, 0));
  EXPECT_THAT(texts.test, ElementsAre(3, 2, 4, 4, 3));
}

TEST_F(TextDirectory, TokenizesWordsByFrequency) {
  directory_.write("train.txt", "b a b\nb c\n");
  directory_.write("test.txt", "c d b");
  const TextDataset texts = read("words");
  EXPECT_EQ(texts.vocab_size, 5U);  // <unk> b <eos> a c
  EXPECT_THAT(texts.train, ElementsAre(1, 3, 1, 2, 1, 4, 2));
  EXPECT_THAT(texts.test, ElementsAre(4, 0, 1));
  EXPECT_THAT(read("words", ", max_vocab=2").train, ElementsAre(1, 0, 1, 0, 1, 0, 0));
}

TEST_F(TextDirectory, UsesVocabularyFile) {
  directory_.write("train.txt", "b a b\n");
  directory_.write("test.txt", "a c");
  directory_.write("words.txt", "a\nz\n");
  const TextDataset texts =
      read("words", ", vocabulary=\"" + (directory_.path() / "words.txt").string() + "\"");
  EXPECT_EQ(texts.vocab_size, 4U);
  EXPECT_THAT(texts.train, ElementsAre(0, 1, 0, 3));
}

TEST_F(TextDirectory, RejectsMissingOrEmptyText) {
  EXPECT_THAT(failure("words"), HasSubstr("train.txt"));
  directory_.write("train.txt", "");
  directory_.write("test.txt", "a");
  EXPECT_THAT(failure("words"), HasSubstr("too little text"));
}

TEST(TextDataset, HoldsOutLastTenthOfSingleFile) {
  const TempDirectory directory;
  directory.write("all.txt", std::string(450, 'a') + " " + std::string(49, 'a'));
  const auto source =
      text_sources().make("characters(path=\"" + (directory.path() / "all.txt").string() + "\")");
  const TextDataset texts = source->load(Key(0));
  EXPECT_EQ(texts.train.size(), 450U);
  EXPECT_EQ(texts.test.size(), 50U);
}

TEST(TextDataset, LoadsRealDatasets) {
  const char* const directory = std::getenv("TACIT_DATA");
  const std::string data = directory == nullptr ? "" : directory;
  if (!std::filesystem::exists(data + "/wikitext-2"))
    GTEST_SKIP() << "TACIT_DATA does not contain wikitext-2";
  const auto shakespeare =
      text_sources().make("characters(path=\"" + data + "/tinyshakespeare/input.txt\")")->load(Key(0));
  EXPECT_EQ(shakespeare.vocab_size, 65U);
  EXPECT_EQ(shakespeare.train.size() + shakespeare.test.size(), 1115394U);
  const auto wiki =
      text_sources().make("words(path=\"" + data + "/wikitext-2\", max_vocab=100000)")->load(Key(0));
  EXPECT_EQ(wiki.vocab_size, 33278U);
  EXPECT_EQ(wiki.train.size(), 2088628U);
}

}  // namespace
}  // namespace tacit::data::texts_test
