#include "backends/tcp/messages.h"

#include <algorithm>
#include <bit>
#include <cstring>
#include <type_traits>

#include "base/error.h"
#include "kernels/crc32c.h"

namespace tacit::tcp {
namespace {

static_assert(std::endian::native == std::endian::little, "the wire format is little-endian");

constexpr std::size_t max_value_chars = 160, max_reported_entries = 4;

// Return the number of values of an enumeration.
constexpr std::size_t enum_size(ProcessActivity) {
  return static_cast<std::size_t>(ProcessActivity::ended) + 1;
}
constexpr std::size_t enum_size(Channel) {
  return channels;
}
constexpr std::size_t enum_size(RoundKind) {
  return static_cast<std::size_t>(RoundKind::finish) + 1;
}
constexpr std::size_t enum_size(ErrorKind) {
  return static_cast<std::size_t>(ErrorKind::other) + 1;
}
constexpr std::size_t enum_size(bool) {
  return 2;
}

// List the fields of each type, for both writing and reading.
template <class Archive>
void serialize(Archive& archive, Status& s) {
  archive(s.heartbeat, s.since, s.now, s.activity, s.channel, s.phase, s.peer, s.step, s.bytes, s.expected,
          s.bytes_transferred);
  archive(s.position.generation, s.position.steps, s.position.calls, s.position.ended);
}
template <class Archive>
void serialize(Archive& archive, ConfigEntry& entry) {
  archive(entry.name, entry.value);
}
template <class Archive>
void serialize(Archive& archive, RoundMessage& part) {
  archive(part.round, part.kind, part.text);
}
template <class Archive>
void serialize(Archive& archive, FailureReport& report) {
  archive(report.failed_rank, report.message, report.certain, report.epoch, report.kind);
}
template <class Archive>
void serialize(Archive& archive, StatusReport& report) {
  archive(report.rank, report.age_s, report.status);
}
template <class Archive>
void serialize(Archive& archive, RankInfo& item) {
  archive(item.member.host, item.member.address, item.member.interface, item.member.pid,
          item.member.incarnation, item.port, item.config, item.rank);
}
template <class Archive>
void serialize(Archive& archive, Generation& generation) {
  archive(generation.number, generation.members, generation.reason, generation.joined, generation.all);
}
template <class Archive>
void serialize(Archive& archive, JoinResponse& response) {
  archive(response.all, response.config, response.last_broadcast);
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
      serialize(*this, value);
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
    for (T& item : values) put(item);
  }
};

// Throws Error instead of reading past the end.
class Reader {
 public:
  explicit Reader(std::string_view text) : remaining_(text) {}
  template <class... T>
  void operator()(T&... values) {
    (take(values), ...);
  }
  void done() const {
    if (!remaining_.empty()) fail("a control message is {} bytes too long", remaining_.size());
  }

 private:
  std::string_view bytes(std::size_t count) {
    if (count > remaining_.size()) fail("a control message is {} bytes too short", count - remaining_.size());
    const std::string_view result = remaining_.substr(0, count);
    remaining_.remove_prefix(count);
    return result;
  }
  template <class T>
  void take(T& value) {
    if constexpr (std::is_enum_v<T> || std::is_same_v<T, bool>) {
      std::uint8_t number = 0;
      static_assert(sizeof(T) == sizeof number);
      take(number);
      if (number >= enum_size(T{}))
        fail("a control message has the enum value {}, which must be less than {}", number, enum_size(T{}));
      value = static_cast<T>(number);
    } else if constexpr (std::is_arithmetic_v<T>) {
      std::memcpy(&value, bytes(sizeof value).data(), sizeof value);
    } else {
      serialize(*this, value);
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

  std::string_view remaining_;
};

// Returns a rank's value of a config entry, or nullptr if it has none.
const std::string* find_value(const RankInfo& rank, const std::string& name) {
  const auto at = std::find_if(rank.config.begin(), rank.config.end(),
                               [&](const ConfigEntry& item) { return item.name == name; });
  return at == rank.config.end() ? nullptr : &at->value;
}

std::string format_value(const std::string* text) {
  if (text == nullptr) return "not set";
  if (text->size() > max_value_chars) return text->substr(0, max_value_chars) + "...";
  return text->empty() ? "empty" : *text;
}

// Returns "`schedule` is every(6) on rank 0 (host a) and every(8) on ranks 1-3", or "" if all ranks agree.
std::string describe_mismatch(const std::string& name, const std::vector<RankInfo>& ranks) {
  std::vector<std::pair<const std::string*, std::vector<int>>> groups;
  for (std::size_t r = 0; r < ranks.size(); ++r) {
    const std::string* const text = find_value(ranks[r], name);
    auto same = std::find_if(groups.begin(), groups.end(), [&](const auto& group) {
      return text == nullptr || group.first == nullptr ? text == group.first : *text == *group.first;
    });
    if (same == groups.end()) same = groups.insert(same, {text, {}});
    same->second.push_back(static_cast<int>(r));
  }
  if (groups.size() < 2) return "";
  std::string text = fmt::format("`{}` is", name);
  for (std::size_t k = 0; k < groups.size(); ++k) {
    const auto& [value, holders] = groups[k];
    if (k > 0) text += k + 1 == groups.size() ? " and" : ",";
    text += fmt::format(" {} on {}", format_value(value), name_of(holders));
    if (holders.size() == 1)
      text += fmt::format(" (host {})", ranks[static_cast<std::size_t>(holders.front())].member.host);
  }
  return text;
}

}  // namespace

std::size_t max_message_bytes(MessageType type) {
  switch (type) {
    case MessageType::heartbeat: return 256;
    case MessageType::digest: return std::size_t{8} << 20;
    case MessageType::contribution: return std::size_t{1} << 20;
    case MessageType::result: return std::size_t{16} << 20;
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
  if (type < static_cast<std::uint32_t>(MessageType::heartbeat) ||
      type > static_cast<std::uint32_t>(MessageType::members))
    fail("unknown control message type {}", type);
  const MessageHeader header{static_cast<MessageType>(type), length, sum};
  if (length > max_message_bytes(header.type)) {
    fail("a control message of type {} is limited to {} bytes, got {}", type, max_message_bytes(header.type),
         length);
  }
  return header;
}

std::string encode_message(MessageType type, std::string_view text) {
  if (text.size() > max_message_bytes(type)) {
    fail("a control message is limited to {} bytes, got {}", max_message_bytes(type), text.size());
  }
  std::uint32_t header[] = {static_cast<std::uint32_t>(text.size()), static_cast<std::uint32_t>(type), 0};
  header[2] = checksum(std::as_bytes(std::span(header)), text);
  return std::string(reinterpret_cast<const char*>(header), sizeof header).append(text);
}

std::string_view name_of(RoundKind kind) {
  switch (kind) {
    case RoundKind::rendezvous: return "to rendezvous";
    case RoundKind::broadcast: return "to broadcast";
    case RoundKind::begin: return "to start";
    case RoundKind::finish: break;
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
template std::string pack(RoundMessage);
template std::string pack(FailureReport);
template std::string pack(Generation);
template std::string pack(JoinResponse);
template std::string pack(RankInfo);
template std::string pack(std::vector<StatusReport>);
template std::string pack(std::vector<RankInfo>);
template int unpack(std::string_view);
template Status unpack(std::string_view);
template RoundMessage unpack(std::string_view);
template FailureReport unpack(std::string_view);
template Generation unpack(std::string_view);
template JoinResponse unpack(std::string_view);
template RankInfo unpack(std::string_view);
template std::vector<StatusReport> unpack(std::string_view);
template std::vector<RankInfo> unpack(std::string_view);

std::optional<std::string> config_mismatch(const std::vector<RankInfo>& ranks) {
  std::vector<std::string> names;
  for (const RankInfo& rank : ranks) {
    for (const ConfigEntry& entry : rank.config) {
      if (std::find(names.begin(), names.end(), entry.name) == names.end()) names.push_back(entry.name);
    }
  }
  std::string text;
  std::size_t differing = 0;
  for (const std::string& name : names) {
    const std::string item = describe_mismatch(name, ranks);
    if (item.empty() || ++differing > max_reported_entries) continue;
    text += (text.empty() ? "" : "; ") + item;
  }
  if (differing == 0) return std::nullopt;
  if (differing > max_reported_entries)
    text += fmt::format("; and {} more", differing - max_reported_entries);
  return "all ranks must have the same configuration, but " + text;
}

std::string combine_rank_infos(const std::vector<std::string>& parts) {
  std::vector<RankInfo> ranks;
  for (const std::string& part : parts) ranks.push_back(unpack<RankInfo>(part));
  if (const auto differing = config_mismatch(ranks)) fail<ErrorKind::invalid_argument>("{}", *differing);
  for (RankInfo& item : ranks) item.config.clear();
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
