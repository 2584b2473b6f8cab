#include "world/tcp/messages.h"

#include <algorithm>
#include <bit>
#include <cstring>
#include <type_traits>

#include "base/error.h"
#include "math/crc32c.h"

namespace tacit::tcp {
namespace {

static_assert(std::endian::native == std::endian::little, "the wire format is little-endian");

constexpr std::size_t longest_fact = 160, most_facts = 4;

// Return the number of values of an enumeration.
constexpr std::size_t count_of(Doing) {
  return static_cast<std::size_t>(Doing::ended) + 1;
}
constexpr std::size_t count_of(Channel) {
  return channels;
}
constexpr std::size_t count_of(Cause) {
  return static_cast<std::size_t>(Cause::finish) + 1;
}
constexpr std::size_t count_of(ErrorKind) {
  return static_cast<std::size_t>(ErrorKind::other) + 1;
}
constexpr std::size_t count_of(bool) {
  return 2;
}

// List the fields of each type, for both writing and reading.
template <class Way>
void carry(Way& way, Status& s) {
  way(s.beat, s.since, s.now, s.doing, s.channel, s.phase, s.peer, s.step, s.bytes, s.expected, s.moved);
  way(s.position.generation, s.position.steps, s.position.calls, s.position.ended);
}
template <class Way>
void carry(Way& way, Fact& fact) {
  way(fact.name, fact.text);
}
template <class Way>
void carry(Way& way, Part& part) {
  way(part.round, part.cause, part.text);
}
template <class Way>
void carry(Way& way, Complaint& complaint) {
  way(complaint.culprit, complaint.what, complaint.certain, complaint.play, complaint.kind);
}
template <class Way>
void carry(Way& way, Heard& heard) {
  way(heard.rank, heard.age_s, heard.status);
}
template <class Way>
void carry(Way& way, Introduction& one) {
  way(one.member.host, one.member.address, one.member.interface, one.member.pid, one.member.incarnation,
      one.port, one.facts, one.rank);
}
template <class Way>
void carry(Way& way, Generation& generation) {
  way(generation.number, generation.members, generation.why, generation.joined, generation.all);
}
template <class Way>
void carry(Way& way, Welcome& welcome) {
  way(welcome.all, welcome.facts, welcome.shared);
}

template <class T>
constexpr bool is_number = std::is_arithmetic_v<T> || std::is_enum_v<T>;

// Writes numbers in their in-memory representation, and strings and vectors with a length prefix.
class Writer {
 public:
  template <class... T>
  void operator()(T&... values) {
    (put(values), ...);
  }
  std::string text;

 private:
  template <class T>
  void put(T& value) {
    if constexpr (is_number<T>) {
      text.append(reinterpret_cast<const char*>(&value), sizeof value);
    } else {
      carry(*this, value);
    }
  }
  void put_length(std::size_t size) {
    auto length = static_cast<std::uint32_t>(size);
    put(length);
  }
  void put(std::string& value) {
    put_length(value.size());
    text += value;
  }
  template <class T>
  void put(std::vector<T>& values) {
    put_length(values.size());
    for (T& one : values) put(one);
  }
};

// Throws Error instead of reading past the end.
class Reader {
 public:
  explicit Reader(std::string_view text) : left_(text) {}
  template <class... T>
  void operator()(T&... values) {
    (take(values), ...);
  }
  void done() const {
    if (!left_.empty()) fail("a control message is {} bytes too long", left_.size());
  }

 private:
  std::string_view bytes(std::size_t count) {
    if (count > left_.size()) fail("a control message is {} bytes too short", count - left_.size());
    const std::string_view result = left_.substr(0, count);
    left_.remove_prefix(count);
    return result;
  }
  template <class T>
  void take(T& value) {
    if constexpr (std::is_enum_v<T> || std::is_same_v<T, bool>) {
      std::uint8_t number = 0;
      static_assert(sizeof(T) == sizeof number);
      take(number);
      if (number >= count_of(T{}))
        fail("a control message has the enum value {}, which must be less than {}", number, count_of(T{}));
      value = static_cast<T>(number);
    } else if constexpr (std::is_arithmetic_v<T>) {
      std::memcpy(&value, bytes(sizeof value).data(), sizeof value);
    } else {
      carry(*this, value);
    }
  }
  std::uint32_t length() {
    std::uint32_t result = 0;
    take(result);
    return result;
  }
  void take(std::string& value) { value = bytes(length()); }
  template <class T>
  void take(std::vector<T>& values) {
    for (std::uint32_t left = length(); left > 0; --left) take(values.emplace_back());
  }

  std::string_view left_;
};

// Returns a rank's value of a config entry, or nullptr if it has none.
const std::string* text_of(const Introduction& rank, const std::string& name) {
  const auto at =
      std::find_if(rank.facts.begin(), rank.facts.end(), [&](const Fact& one) { return one.name == name; });
  return at == rank.facts.end() ? nullptr : &at->text;
}

std::string shown(const std::string* text) {
  if (text == nullptr) return "not set";
  if (text->size() > longest_fact) return text->substr(0, longest_fact) + "...";
  return text->empty() ? "empty" : *text;
}

// Returns "`schedule` is every(6) on rank 0 (host a) and every(8) on ranks 1-3", or "" if all ranks agree.
std::string difference_in(const std::string& name, const std::vector<Introduction>& ranks) {
  std::vector<std::pair<const std::string*, std::vector<int>>> camps;
  for (std::size_t r = 0; r < ranks.size(); ++r) {
    const std::string* const text = text_of(ranks[r], name);
    auto same = std::find_if(camps.begin(), camps.end(), [&](const auto& camp) {
      return text == nullptr || camp.first == nullptr ? text == camp.first : *text == *camp.first;
    });
    if (same == camps.end()) same = camps.insert(same, {text, {}});
    same->second.push_back(static_cast<int>(r));
  }
  if (camps.size() < 2) return "";
  std::string text = fmt::format("`{}` is", name);
  for (std::size_t k = 0; k < camps.size(); ++k) {
    const auto& [said, by] = camps[k];
    if (k > 0) text += k + 1 == camps.size() ? " and" : ",";
    text += fmt::format(" {} on {}", shown(said), name_of(by));
    if (by.size() == 1)
      text += fmt::format(" (host {})", ranks[static_cast<std::size_t>(by.front())].member.host);
  }
  return text;
}

}  // namespace

std::size_t longest(MessageType type) {
  switch (type) {
    case MessageType::beat: return 256;
    case MessageType::digest: return std::size_t{8} << 20;
    case MessageType::part: return std::size_t{1} << 20;
    case MessageType::whole: return std::size_t{16} << 20;
    case MessageType::failed: return std::size_t{1} << 16;
    case MessageType::members: return std::size_t{1} << 24;
    case MessageType::bye: break;
  }
  return sizeof(int);
}

std::uint32_t checksum(std::span<const std::byte> header, std::string_view text) {
  return crc32c(std::as_bytes(std::span(text)), crc32c(header.first(8)));
}

MessageHeader read_message_header(std::span<const std::byte> from) {
  std::uint32_t numbers[3];
  std::memcpy(numbers, from.data(), message_header_bytes);
  const auto [length, type, sum] = numbers;
  if (type < static_cast<std::uint32_t>(MessageType::beat) ||
      type > static_cast<std::uint32_t>(MessageType::members))
    fail("unknown control message type {}", type);
  const MessageHeader header{static_cast<MessageType>(type), length, sum};
  if (length > longest(header.type)) {
    fail("a control message of type {} is limited to {} bytes, got {}", type, longest(header.type),
         length);
  }
  return header;
}

std::string message(MessageType type, std::string_view text) {
  if (text.size() > longest(type)) {
    fail("a control message is limited to {} bytes, got {}", longest(type),
         text.size());
  }
  std::uint32_t header[] = {static_cast<std::uint32_t>(text.size()), static_cast<std::uint32_t>(type), 0};
  header[2] = checksum(std::as_bytes(std::span(header)), text);
  return std::string(reinterpret_cast<const char*>(header), sizeof header).append(text);
}

std::string_view name_of(Cause cause) {
  switch (cause) {
    case Cause::meet: return "to rendezvous";
    case Cause::share: return "to broadcast";
    case Cause::begin: return "to start";
    case Cause::finish: break;
  }
  return "to finish";
}

template <class T>
std::string pack(T value) {
  Writer out;
  out(value);
  return std::move(out.text);
}

template <class T>
T unpack(std::string_view text) {
  Reader in(text);
  T value;
  in(value);
  in.done();
  return value;
}

template std::string pack(int);
template std::string pack(Status);
template std::string pack(Part);
template std::string pack(Complaint);
template std::string pack(Generation);
template std::string pack(Welcome);
template std::string pack(Introduction);
template std::string pack(std::vector<Heard>);
template std::string pack(std::vector<Introduction>);
template int unpack(std::string_view);
template Status unpack(std::string_view);
template Part unpack(std::string_view);
template Complaint unpack(std::string_view);
template Generation unpack(std::string_view);
template Welcome unpack(std::string_view);
template Introduction unpack(std::string_view);
template std::vector<Heard> unpack(std::string_view);
template std::vector<Introduction> unpack(std::string_view);

std::optional<std::string> difference(const std::vector<Introduction>& ranks) {
  std::vector<std::string> names;
  for (const Introduction& rank : ranks) {
    for (const Fact& fact : rank.facts) {
      if (std::find(names.begin(), names.end(), fact.name) == names.end()) names.push_back(fact.name);
    }
  }
  std::string text;
  std::size_t differing = 0;
  for (const std::string& name : names) {
    const std::string one = difference_in(name, ranks);
    if (one.empty() || ++differing > most_facts) continue;
    text += (text.empty() ? "" : "; ") + one;
  }
  if (differing == 0) return std::nullopt;
  if (differing > most_facts) text += fmt::format("; and {} more", differing - most_facts);
  return "all ranks must have the same configuration, but " + text;
}

std::string introduce_all(const std::vector<std::string>& parts) {
  std::vector<Introduction> ranks;
  for (const std::string& part : parts) ranks.push_back(unpack<Introduction>(part));
  if (const auto differing = difference(ranks)) fail<ErrorKind::invalid_argument>("{}", *differing);
  for (Introduction& one : ranks) one.facts.clear();
  return pack(ranks);
}

std::string name_of(const std::vector<int>& ranks) {
  std::vector<std::string> runs;
  for (std::size_t k = 0; k < ranks.size();) {
    std::size_t last = k;
    while (last + 1 < ranks.size() && ranks[last + 1] == ranks[last] + 1) ++last;
    if (last - k == 1) last = k;  // list two consecutive ranks individually
    runs.push_back(k == last ? fmt::format("{}", ranks[k]) : fmt::format("{}-{}", ranks[k], ranks[last]));
    k = last + 1;
  }
  std::string text = ranks.size() == 1 ? "rank " : "ranks ";
  for (std::size_t k = 0; k < runs.size(); ++k) {
    if (k > 0) text += k + 1 == runs.size() ? " and " : ", ";
    text += runs[k];
  }
  return text;
}

}  // namespace tacit::tcp
