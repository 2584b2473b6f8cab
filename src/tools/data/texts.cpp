#include "data/texts.h"

#include <algorithm>
#include <array>
#include <filesystem>
#include <unordered_map>

#include "data/files.h"

namespace tacit::data {
namespace {

// With probability 3/4, the next token is one of three candidates determined by the previous two tokens.
// Otherwise it is uniform.
class SyntheticText final : public TextSource {
 public:
  explicit SyntheticText(Args& args)
      : vocab_size_(args.integer("vocab_size", 50, "Vocabulary size", between(2, 1e6))),
        length_(args.integer("length", 100000, "Number of training tokens; a tenth as many are held out",
                             between(100, 1e9))) {}

  TextDataset load(Key key) const override {
    return {generate(key.at(0), key.at(1), length_),
            generate(key.at(0), key.at(2), std::max<std::size_t>(1, length_ / 10)), vocab_size_};
  }

  std::size_t vocab_size() const override { return vocab_size_; }

 private:
  [[nodiscard]] Tokens generate(Key grammar, Key key, std::size_t length) const {
    constexpr std::uint64_t num_candidates = 3, uniform_odds = 4;
    Tokens tokens(length);
    std::uint64_t last = 0, second_last = 0;
    for (std::size_t i = 0; i < length; ++i) {
      const Key token_key = key.at(i);
      const bool is_uniform = token_key.below(uniform_odds, 0) == 0;
      const std::uint64_t candidate = token_key.below(num_candidates, 1);
      const std::uint64_t next = is_uniform
                                     ? token_key.below(vocab_size_, 2)
                                     : grammar.at(second_last % 2).at(last).below(vocab_size_, candidate);
      tokens[i] = static_cast<std::int32_t>(next);
      second_last = last;
      last = next;
    }
    return tokens;
  }

  std::size_t vocab_size_, length_;
};

// The contents of a directory with train.txt and test.txt, or of one file whose last tenth is held out.
struct TextFiles {
  std::string train, test;
};

TextFiles read_texts(const std::string& path, std::string_view reader) {
  TextFiles files;
  if (std::filesystem::is_directory(path)) {
    files = {read_file(path + "/train.txt", reader), read_file(path + "/test.txt", reader)};
  } else {
    files.train = read_file(path, reader);
    const std::size_t held_out = files.train.size() - files.train.size() / 10;
    // Split at a word boundary.
    const std::size_t cut = std::min(files.train.find_first_of(" \n", held_out), files.train.size());
    files.test = files.train.substr(cut);
    files.train.resize(cut);
  }
  if (files.train.empty() || files.test.empty()) fail("{}: {} contains too little text", reader, path);
  return files;
}

std::string text_path(Args& args) {
  return args.text("path", required,
                   "A text file (the last tenth is held out), or a directory with train.txt and test.txt");
}

// Byte-level tokens. The vocabulary is the sorted set of bytes in the training and held-out text.
class Characters final : public TextSource {
 public:
  explicit Characters(Args& args) : path_(text_path(args)) {}

  TextDataset load(Key /*key*/) const override {
    const TextFiles files = read_texts(path_, "characters");
    std::array<bool, 256> occurs = {};
    for (const std::string* text : {&files.train, &files.test}) {
      for (const char c : *text) occurs[static_cast<unsigned char>(c)] = true;
    }
    TextDataset texts;
    std::array<std::int32_t, 256> ids = {};
    for (std::size_t byte = 0; byte < ids.size(); ++byte) {
      if (occurs[byte]) ids[byte] = static_cast<std::int32_t>(texts.vocab_size++);
    }
    for (const char c : files.train) texts.train.push_back(ids[static_cast<unsigned char>(c)]);
    for (const char c : files.test) texts.test.push_back(ids[static_cast<unsigned char>(c)]);
    return texts;
  }

 private:
  std::string path_;
};

constexpr std::string_view eos_token = "<eos>", unknown_token = "<unk>";

// Calls visit(word) for each whitespace-separated word, and visit("<eos>") at the end of each line.
template <class Visitor>
void for_each_word(std::string_view text, Visitor visit) {
  std::size_t begin = 0;
  for (std::size_t at = 0; at <= text.size(); ++at) {
    const char c = at < text.size() ? text[at] : ' ';
    if (c != ' ' && c != '\n' && c != '\t' && c != '\r') continue;
    if (at > begin) visit(text.substr(begin, at - begin));
    if (c == '\n') visit(eos_token);
    begin = at + 1;
  }
}

class Words final : public TextSource {
 public:
  explicit Words(Args& args)
      : path_(text_path(args)),
        vocabulary_(args.text("vocabulary", "",
                              "Vocabulary file with one word per line; empty: build it from the text")),
        max_vocab_(args.integer("max_vocab", 10000, "Maximum vocabulary size; keeps the most frequent words",
                                between(2, 1e7))) {}

  TextDataset load(Key /*key*/) const override {
    const TextFiles files = read_texts(path_, "words");
    const Vocabulary ids = vocabulary_.empty() ? build_vocabulary(files.train) : read_vocabulary();
    return {tokenize(files.train, ids), tokenize(files.test, ids), ids.size()};
  }

 private:
  using Vocabulary = std::unordered_map<std::string, std::int32_t>;

  // Orders words by descending frequency, then alphabetically. Words beyond the limit map to <unk>.
  [[nodiscard]] Vocabulary build_vocabulary(std::string_view text) const {
    std::unordered_map<std::string, long> counts;
    for_each_word(text, [&](std::string_view word) { ++counts[std::string(word)]; });
    counts.erase(std::string(unknown_token));
    std::vector<std::pair<long, std::string>> order;
    for (const auto& [word, count] : counts) order.emplace_back(-count, word);
    std::sort(order.begin(), order.end());
    order.resize(std::min(order.size(), max_vocab_ - 1));
    Vocabulary ids = {{std::string(unknown_token), 0}};
    for (const auto& [count, word] : order) ids.emplace(word, static_cast<std::int32_t>(ids.size()));
    return ids;
  }

  [[nodiscard]] Vocabulary read_vocabulary() const {
    Vocabulary ids = {{std::string(unknown_token), 0}};
    for_each_word(read_file(vocabulary_, "words"), [&](std::string_view word) {
      if (word != eos_token) ids.emplace(word, static_cast<std::int32_t>(ids.size()));
    });
    if (ids.size() < 2) fail("words: {} lists no words; write one word per line", vocabulary_);
    ids.emplace(eos_token, static_cast<std::int32_t>(ids.size()));
    return ids;
  }

  static Tokens tokenize(std::string_view text, const Vocabulary& ids) {
    Tokens tokens;
    for_each_word(text, [&](std::string_view word) {
      const auto found = ids.find(std::string(word));
      tokens.push_back(found == ids.end() ? 0 : found->second);
    });
    return tokens;
  }

  std::string path_, vocabulary_;
  std::size_t max_vocab_;
};

// A directory with NumPy arrays of token IDs.
class TokenArrays final : public TextSource {
 public:
  explicit TokenArrays(Args& args)
      : directory_(args.text("path", required, "Directory with token IDs in train.npy and test.npy")),
        vocab_size_(args.integer("vocab_size", 50257, "Vocabulary size", between(2, 1e9))) {}

  TextDataset load(Key /*key*/) const override { return {tokens("train"), tokens("test"), vocab_size_}; }
  std::size_t vocab_size() const override { return vocab_size_; }

 private:
  [[nodiscard]] Tokens tokens(const std::string& name) const {
    return read_npy<std::int32_t>(directory_ + "/" + name + ".npy", "tokens",
                                  static_cast<std::int64_t>(vocab_size_))
        .values;
  }

  std::string directory_;
  std::size_t vocab_size_;
};

}  // namespace

const Registry<TextSource>& text_sources() {
  static constexpr RegistryEntry<TextSource> items[] = {
      {"synthetic", "Synthetic text from a random Markov chain", make<SyntheticText>},
      {"characters", "A text file, tokenized by character", make<Characters>},
      {"words", "A text file, tokenized by word", make<Words>},
      {"tokens", "A directory with token IDs in NumPy format", make<TokenArrays>},
  };
  static constexpr Registry<TextSource> registry("text", items);
  return registry;
}

}  // namespace tacit::data
