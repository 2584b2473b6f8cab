// The messages with which a machine downloads the shared files. See docs/reference/wire-format.md.
#pragma once

#include <optional>

#include "backends/tcp/network/messages.h"
#include "backends/tcp/share/checkpoint.h"
#include "backends/tcp/share/file.h"

namespace tacit::tcp {

struct ShareRequest {
  static constexpr std::uint8_t current_files = 0;  // as they are before a start; answered with an Offer
  static constexpr std::uint8_t checkpoint = 1;     // likewise, but without files if there is no new one
  static constexpr std::uint8_t content = 2;        // of a file in the last Offer; answered with its bytes

  std::uint8_t kind = checkpoint;
  std::string digest = {};  // of that file, or the ID of the checkpoint that the machine has
  std::uint64_t offset = 0;

  auto fields() { return std::tie(kind, digest, offset); }
};

struct Offer {
  Manifest files = {};
  Save save = {};    // of the first machine's latest checkpoint, which its current files may have replaced
  double age_s = 0;  // since the first machine's files were last seen to equal the checkpoint
  bool is_chosen = false;         // with `tacit restore --keep`, so that the current files win any conflict
  std::string keep_command = {};  // that command, for the first machine
  std::string error = {};

  auto fields() { return std::tie(files, save, age_s, is_chosen, keep_command, error); }
};

// A blocking connection. If it fails, or a stop is requested, all functions throw RuntimeError with the kind
// `peer_lost`.
class ShareConnection {
 public:
  // Takes over the socket.
  ShareConnection(int socket, const std::stop_token& stop);
  ~ShareConnection();

  void send_bytes(std::string_view bytes) const;
  void receive_bytes(std::uint64_t size, const ByteSink& sink) const;

  template <class Message>
  void send(const Message& message) const {
    send_bytes(pack(pack(message)));  // the outer call prefixes the length
  }
  template <class Message>
  [[nodiscard]] Message receive() const {
    return unpack<Message>(receive_text(unpack<std::uint32_t>(receive_text(sizeof(std::uint32_t)))));
  }

 private:
  [[nodiscard]] std::string receive_text(std::uint64_t size) const;

  const int socket_;
  std::optional<std::stop_callback<std::function<void()>>> on_stop_;
};

}  // namespace tacit::tcp
