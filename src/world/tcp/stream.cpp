#include "world/tcp/stream.h"

#include <sys/socket.h>
#include <sys/uio.h>

#include <algorithm>
#include <array>
#include <asio/ssl/context.hpp>
#include <asio/ssl/stream.hpp>
#include <cassert>
#include <memory_resource>
#include <utility>

#include "base/error.h"
#include "base/system.h"
#include "world/tcp/secret.h"
#include "world/tcp/sockets.h"

namespace tacit::tcp {
namespace {

using Encrypted = asio::ssl::stream<asio::ip::tcp::socket>;

constexpr std::size_t most_pieces = 64;  // Asio's limit per write

// Prevents Asio from touching the caller's buffers with data that it still has to decrypt or encrypt.
void silence(asio::ip::tcp::socket& /*socket*/) {}
void silence(Encrypted& stream) {
  SSL_set_shutdown(stream.native_handle(), SSL_SENT_SHUTDOWN | SSL_RECEIVED_SHUTDOWN);
}

// A socket and its outstanding operations. Lives until Asio has released both handlers.
template <class Next>
struct Core {
  explicit Core(Next next) : socket(std::move(next)) {}

  Next socket;
  Stream::Done read, written;
  std::array<asio::const_buffer, most_pieces> pieces;
  bool stopped = false;
  std::pmr::unsynchronized_pool_resource memory;  // handler storage, so that steps do not allocate
};

// The completion handler of an operation.
template <class Next>
struct Over {
  using allocator_type = std::pmr::polymorphic_allocator<std::byte>;  // NOLINT(readability-identifier-naming)
  [[nodiscard]] allocator_type get_allocator() const noexcept { return &core->memory; }
  void operator()(const std::error_code& error, std::size_t bytes) const {
    if (!core->stopped) std::exchange(*done, nullptr)(error, bytes);
  }

  std::shared_ptr<Core<Next>> core;
  Stream::Done* done;  // points into `state`
};

template <class Next>
class SocketStream : public Stream {
 public:
  explicit SocketStream(Next next) : core_(std::make_shared<Core<Next>>(std::move(next))) {
    suit(core_->socket.lowest_layer().native_handle());
  }
  ~SocketStream() override {
    core_->stopped = true;
    silence(core_->socket);
    std::error_code ignored;
    core_->socket.lowest_layer().close(ignored);
  }
  SocketStream(const SocketStream&) = delete;
  SocketStream& operator=(const SocketStream&) = delete;

  void read_some(std::span<std::byte> into, Done done) override {
    assert(!core_->read && "one read at a time");
    core_->read = std::move(done);
    core_->socket.async_read_some(asio::buffer(into.data(), into.size()), Over<Next>{core_, &core_->read});
  }

  void write_some(std::span<const std::span<const std::byte>> pieces, Done done) override {
    assert(!core_->written && "one write at a time");
    core_->written = std::move(done);
    const std::size_t count = std::min(pieces.size(), most_pieces);
    std::transform(pieces.begin(), pieces.begin() + static_cast<std::ptrdiff_t>(count), core_->pieces.begin(),
                   [](const auto piece) { return asio::const_buffer(piece.data(), piece.size()); });
    core_->socket.async_write_some(std::span(core_->pieces).first(count), Over<Next>{core_, &core_->written});
  }

  bool has_arrived() const override {
    return tacit::tcp::has_arrived(core_->socket.lowest_layer().native_handle());
  }
  double unanswered_s() const override {
    return tacit::tcp::unanswered_s(core_->socket.lowest_layer().native_handle());
  }

  void stop() override {
    core_->stopped = true;
    silence(core_->socket);
    std::error_code ignored;
    core_->socket.lowest_layer().cancel(ignored);
  }

 protected:
  const std::shared_ptr<Core<Next>> core_;
};

class PlainStream final : public SocketStream<asio::ip::tcp::socket> {
 public:
  explicit PlainStream(asio::ip::tcp::socket socket)
      : SocketStream(std::move(socket)), handle_(core_->socket.native_handle()) {}

  std::size_t read_now(std::span<std::byte> into) override {
    const ssize_t came = ::recv(handle_, into.data(), into.size(), MSG_DONTWAIT);
    return came < 0 ? 0 : static_cast<std::size_t>(came);
  }

  std::size_t write_now(std::span<const std::span<const std::byte>> pieces) override {
    std::array<iovec, most_pieces> all;
    const std::size_t count = std::min(pieces.size(), most_pieces);
    for (std::size_t k = 0; k < count; ++k) {
      all[k] = {const_cast<std::byte*>(pieces[k].data()), pieces[k].size()};
    }
    msghdr message{};
    message.msg_iov = all.data();
    message.msg_iovlen = count;
    const ssize_t sent = ::sendmsg(handle_, &message, MSG_DONTWAIT | MSG_NOSIGNAL);
    return sent < 0 ? 0 : static_cast<std::size_t>(sent);
  }

 private:
  const int handle_;
};

// A TLS handshake in progress.
struct Encrypting {
  std::unique_ptr<Encrypted> stream;
  Opened done;
};

std::string read_file(const std::string& path) {
  auto text = whole_file(path);
  if (!text) fail("tls: cannot read '{}'", path);
  return std::move(*text);
}

}  // namespace

std::unique_ptr<Stream> plain(asio::ip::tcp::socket socket) {
  return std::make_unique<PlainStream>(std::move(socket));
}

void read_whole(Stream& stream, std::span<std::byte> into, Whole done) {
  stream.read_some(into,
                   [&stream, into, done = std::move(done)](const std::error_code& error, std::size_t bytes) {
                     if (error || bytes == into.size()) {
                       done(error);
                     } else {
                       read_whole(stream, into.subspan(bytes), done);
                     }
                   });
}

void write_whole(Stream& stream, std::span<const std::byte> from, Whole done) {
  const auto pieces = std::make_shared<std::span<const std::byte>>(from);
  stream.write_some({pieces.get(), 1}, [&stream, pieces, done = std::move(done)](const std::error_code& error,
                                                                                 std::size_t bytes) {
    if (error || bytes == pieces->size()) {
      done(error);
    } else {
      write_whole(stream, pieces->subspan(bytes), done);
    }
  });
}

struct Tls::Context {
  asio::ssl::context ssl{asio::ssl::context::tls};
};

Tls::Tls(const std::string& folder) : context_(std::make_unique<Context>()) {
  const std::string ca = read_file(folder + "/ca.pem");
  const std::string certificate = read_file(folder + "/cert.pem");
  const std::string key = read_private("tls", folder + "/key.pem");
  std::string part = "ca.pem";
  try {
    asio::ssl::context& ssl = context_->ssl;
    ssl.set_options(asio::ssl::context::default_workarounds | asio::ssl::context::no_tlsv1 |
                    asio::ssl::context::no_tlsv1_1 | asio::ssl::context::no_sslv3);
    ssl.add_certificate_authority(asio::buffer(ca));
    part = "cert.pem";
    ssl.use_certificate_chain(asio::buffer(certificate));
    part = "key.pem";
    ssl.use_private_key(asio::buffer(key), asio::ssl::context::pem);
    ssl.set_verify_mode(asio::ssl::verify_peer | asio::ssl::verify_fail_if_no_peer_cert);
  } catch (const std::system_error& error) {
    fail("tls: cannot load '{}/{}': {}", folder, part, error.what());
  }
}

Tls::~Tls() = default;

std::shared_ptr<void> open_stream(const Tls* tls, asio::ip::tcp::socket socket, bool called, Opened done) {
  if (tls == nullptr) {
    done(plain(std::move(socket)), {});
    return nullptr;
  }
  const auto opening = std::make_shared<Encrypting>();
  opening->stream = std::make_unique<Encrypted>(std::move(socket), tls->context().ssl);
  opening->done = std::move(done);
  const auto side = called ? asio::ssl::stream_base::server : asio::ssl::stream_base::client;
  opening->stream->async_handshake(side, [opening](const std::error_code& error) {
    if (const Opened tell = std::exchange(opening->done, nullptr)) {
      tell(error ? nullptr : std::make_unique<SocketStream<Encrypted>>(std::move(*opening->stream)), error);
    }
  });
  // Clears the callback. The stream must stay alive until the handshake's handler runs.
  return {nullptr, [opening](void*) {
            opening->done = nullptr;
            std::error_code ignored;
            opening->stream->lowest_layer().close(ignored);
          }};
}

}  // namespace tacit::tcp
