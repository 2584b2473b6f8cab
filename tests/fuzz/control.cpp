// Fuzzes the control messages between ranks and the coordinator. The first byte selects the message type.
#include "fuzz.h"
#include "world/tcp/messages.h"

namespace tacit::tcp {
namespace {

template <class T>
T read_as(std::string_view text) {
  T value = unpack<T>(text);
  must(pack(value) == text, "the message round-trips");
  return value;
}

void read_header(std::string_view text) {
  if (text.size() < message_header_bytes) return;
  const MessageHeader header =
      read_message_header(std::as_bytes(std::span(text)).first(message_header_bytes));
  must(header.length <= longest(header.type), "the length is within the limit for its type");
}

void compare(const std::vector<Introduction>& all) {
  if (!all.empty()) must(!difference(all).value_or("none").empty(), "a mismatch has a description");
}

void read(char kind, std::string_view text) {
  switch (kind) {
    case 's': return void(read_as<Status>(text));
    case 'd': return void(read_as<std::vector<Heard>>(text));
    case 'p': return void(read_as<Part>(text));
    case 'c': return void(read_as<Complaint>(text));
    case 'g': return void(read_as<Generation>(text));
    case 'w': return void(read_as<Welcome>(text));
    case 'b': return void(read_as<int>(text));
    case 'i': return void(read_as<Introduction>(text));
    case 't': return compare(read_as<std::vector<Introduction>>(text));
    default: return read_header(text);
  }
}

}  // namespace
}  // namespace tacit::tcp

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  return fuzz(data, size, [](std::string_view text) {
    if (!text.empty()) tacit::tcp::read(text[0], text.substr(1));
  });
}
