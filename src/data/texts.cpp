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
class DrawnText final : public TextSource {
 public:
  explicit DrawnText(Args& args)
      : words_(args.whole("vocab_size", 50, "Vocabulary size", between(2, 1e6))),
        length_(args.whole("length", 100000, "Number of training tokens; a tenth as many are held out",
                           between(100, 1e9))) {}

  Texts load(Key key) const override {
    return {draw(key.at(0), key.at(1), length_),
            draw(key.at(0), key.at(2), std::max<std::size_t>(1, length_ / 10)), words_};
  }

  std::size_t words() const override { return words_; }

 private:
  [[nodiscard]] Tokens draw(Key grammar, Key key, std::size_t length) const {
    constexpr std::uint64_t hints = 3, times = 4;
    Tokens tokens(length);
    std::uint64_t last = 0, before = 0;
    for (std::size_t i = 0; i < length; ++i) {
      const Key here = key.at(i);
      const bool free = here.below(times, 0) == 0;
      const std::uint64_t hint = here.below(hints, 1);
      const std::uint64_t next =
          free ? here.below(words_, 2) : grammar.at(before % 2).at(last).below(words_, hint);
      tokens[i] = static_cast<std::int32_t>(next);
      before = last;
      last = next;
    }
    return tokens;
  }

  std::size_t words_, length_;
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

  Texts load(Key /*key*/) const override {
    const TextFiles files = read_texts(path_, "characters");
    std::array<bool, 256> occurs = {};
    for (const std::string* text : {&files.train, &files.test}) {
      for (const char c : *text) occurs[static_cast<unsigned char>(c)] = true;
    }
    Texts texts;
    std::array<std::int32_t, 256> numbers = {};
    for (std::size_t byte = 0; byte < numbers.size(); ++byte) {
      if (occurs[byte]) numbers[byte] = static_cast<std::int32_t>(texts.words++);
    }
    for (const char c : files.train) texts.train.push_back(numbers[static_cast<unsigned char>(c)]);
    for (const char c : files.test) texts.test.push_back(numbers[static_cast<unsigned char>(c)]);
    return texts;
  }

 private:
  std::string path_;
};

constexpr std::string_view line_end = "<eos>", rare = "<unk>";

// Calls visit(word) for each whitespace-separated word, and visit("<eos>") at the end of each line.
template <class What>
void each_word(std::string_view text, What what) {
  std::size_t begin = 0;
  for (std::size_t at = 0; at <= text.size(); ++at) {
    const char c = at < text.size() ? text[at] : ' ';
    if (c != ' ' && c != '\n' && c != '\t' && c != '\r') continue;
    if (at > begin) what(text.substr(begin, at - begin));
    if (c == '\n') what(line_end);
    begin = at + 1;
  }
}

class Words final : public TextSource {
 public:
  explicit Words(Args& args)
      : path_(text_path(args)),
        vocabulary_(args.text("vocabulary", "", "Vocabulary file with one word per line; empty: build it from the text")),
        most_(args.whole("max_vocab", 10000, "Maximum vocabulary size; keeps the most frequent words", between(2, 1e7))) {}

  Texts load(Key /*key*/) const override {
    const TextFiles files = read_texts(path_, "words");
    const Numbers numbers = vocabulary_.empty() ? counted(files.train) : listed();
    return {numbered(files.train, numbers), numbered(files.test, numbers), numbers.size()};
  }

 private:
  using Numbers = std::unordered_map<std::string, std::int32_t>;

  // Orders words by descending frequency, then alphabetically. Words beyond the limit map to <unk>.
  [[nodiscard]] Numbers counted(std::string_view text) const {
    std::unordered_map<std::string, long> counts;
    each_word(text, [&](std::string_view word) { ++counts[std::string(word)]; });
    counts.erase(std::string(rare));
    std::vector<std::pair<long, std::string>> order;
    for (const auto& [word, count] : counts) order.emplace_back(-count, word);
    std::sort(order.begin(), order.end());
    order.resize(std::min(order.size(), most_ - 1));
    Numbers numbers = {{std::string(rare), 0}};
    for (const auto& [count, word] : order) numbers.emplace(word, static_cast<std::int32_t>(numbers.size()));
    return numbers;
  }

  // Reads one word per line.
  [[nodiscard]] Numbers listed() const {
    Numbers numbers = {{std::string(rare), 0}};
    each_word(read_file(vocabulary_, "words"), [&](std::string_view word) {
      if (word != line_end) numbers.emplace(word, static_cast<std::int32_t>(numbers.size()));
    });
    if (numbers.size() < 2) fail("words: {} lists no words; write one word per line", vocabulary_);
    numbers.emplace(line_end, static_cast<std::int32_t>(numbers.size()));
    return numbers;
  }

  static Tokens numbered(std::string_view text, const Numbers& numbers) {
    Tokens tokens;
    each_word(text, [&](std::string_view word) {
      const auto found = numbers.find(std::string(word));
      tokens.push_back(found == numbers.end() ? 0 : found->second);
    });
    return tokens;
  }

  std::string path_, vocabulary_;
  std::size_t most_;
};

// A directory with NumPy arrays of token IDs.
class TokenArrays final : public TextSource {
 public:
  explicit TokenArrays(Args& args)
      : folder_(args.text("path", required, "Directory with token IDs in train.npy and test.npy")),
        words_(args.whole("vocab_size", 50257, "Vocabulary size", between(2, 1e9))) {}

  Texts load(Key /*key*/) const override { return {tokens("train"), tokens("test"), words_}; }
  std::size_t words() const override { return words_; }

 private:
  [[nodiscard]] Tokens tokens(const std::string& name) const {
    return read_npy<std::int32_t>(folder_ + "/" + name + ".npy", "tokens", static_cast<std::int64_t>(words_))
        .values;
  }

  std::string folder_;
  std::size_t words_;
};

}  // namespace

const Shelf<TextSource>& text_sources() {
  static constexpr Item<TextSource> items[] = {
      {"synthetic", "Synthetic text from a random Markov chain", make<DrawnText>},
      {"characters", "A text file, tokenized by character", make<Characters>},
      {"words", "A text file, tokenized by word", make<Words>},
      {"tokens", "A directory with token IDs in NumPy format", make<TokenArrays>},
  };
  static constexpr Shelf<TextSource> shelf("text", items);
  return shelf;
}

}  // namespace tacit::data
