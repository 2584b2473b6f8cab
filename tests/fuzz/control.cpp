// Fuzzes the control messages between ranks and the coordinator. The first byte selects the message type.
#include "backends/tcp/messages.h"
#include "fuzz.h"
#include "session/load_balancer.h"

namespace tacit::tcp {
namespace {

template <class T>
T read_as(std::string_view text) {
  T value = unpack<T>(text);
  fuzz_check(pack(value) == text, "the message round-trips");
  return value;
}

void read_header(std::string_view text) {
  if (text.size() < message_header_bytes) return;
  const MessageHeader header =
      read_message_header(std::as_bytes(std::span(text)).first(message_header_bytes));
  fuzz_check(header.length <= max_message_bytes(header.type), "the length is within the limit for its type");
}

void compare(const std::vector<RankInfo>& all) {
  if (!all.empty())
    fuzz_check(!config_mismatch(all).value_or("none").empty(), "a mismatch has a description");
}

// The first byte is the number of sites.
void read_record(std::string_view text) {
  if (text.empty()) return;
  const int sites = static_cast<unsigned char>(text[0]);
  const StepRecord record = StepRecord::parse(std::as_bytes(std::span(text)).subspan(1), sites);
  const auto bytes = record.serialize();
  fuzz_check(StepRecord::parse(bytes, sites).serialize() == bytes, "the record round-trips");
  for (int rank = 0; rank < sites; ++rank)
    fuzz_check(record.fraction(rank) >= 0 && record.fraction(rank) <= 1, "a part is within the batch");
}

void read_report(std::string_view text) {
  const StepReport report = StepReport::parse(std::as_bytes(std::span(text)));
  const std::vector reports{report, StepReport{.batches_per_s = 1, .batch = report.batch}};
  fuzz_check(LoadBalancer().update(0, report.batch, reports).parts[1] > 0, "another site still gets a part");
}

void read(char kind, std::string_view text) {
  switch (kind) {
    case 's': return void(read_as<Status>(text));
    case 'd': return void(read_as<std::vector<StatusReport>>(text));
    case 'p': return void(read_as<RoundMessage>(text));
    case 'c': return void(read_as<FailureReport>(text));
    case 'g': return void(read_as<Generation>(text));
    case 'w': return void(read_as<JoinResponse>(text));
    case 'b': return void(read_as<int>(text));
    case 'i': return void(read_as<RankInfo>(text));
    case 't': return compare(read_as<std::vector<RankInfo>>(text));
    case 'R': return read_record(text);
    case 'S': return read_report(text);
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
