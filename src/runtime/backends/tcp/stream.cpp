#include "backends/tcp/stream.h"

#include <sys/socket.h>
#include <sys/uio.h>

#include <algorithm>
#include <array>
#include <asio/ssl/context.hpp>
#include <asio/ssl/stream.hpp>
#include <cassert>
#include <memory_resource>
#include <utility>

#include "backends/tcp/secret.h"
#include "backends/tcp/sockets.h"
#include "base/error.h"
#include "base/system.h"

namespace tacit::tcp {
namespace {

using TlsSocket = asio::ssl::stream<asio::ip::tcp::socket>;

constexpr std::size_t max_buffers = 64;  // Asio's limit per write

// Prevents Asio from touching the caller's buffers with data that it still has to decrypt or encrypt.
void quiesce(asio::ip::tcp::socket& /*socket*/) {}
void quiesce(TlsSocket& stream) {
  SSL_set_shutdown(stream.native_handle(), SSL_SENT_SHUTDOWN | SSL_RECEIVED_SHUTDOWN);
}

// A socket and its outstanding operations. Lives until Asio has released both handlers.
template <class Next>
struct SocketState {
  explicit SocketState(Next next) : socket(std::move(next)) {}

  Next socket;
  Stream::Callback read, written;
  std::array<asio::const_buffer, max_buffers> buffers;
  bool stopped = false;
  std::pmr::unsynchronized_pool_resource memory;  // handler storage, so that steps do not allocate
};

// The completion handler of an operation.
template <class Next>
struct IoHandler {
  using allocator_type = std::pmr::polymorphic_allocator<std::byte>;  // NOLINT(readability-identifier-naming)
  [[nodiscard]] allocator_type get_allocator() const noexcept { return &state->memory; }
  void operator()(const std::error_code& error, std::size_t bytes) const {
    if (!state->stopped) std::exchange(*done, nullptr)(error, bytes);
  }

  std::shared_ptr<SocketState<Next>> state;
  Stream::Callback* done;  // points into `state`
};

template <class Next>
class SocketStream : public Stream {
 public:
  explicit SocketStream(Next next) : state_(std::make_shared<SocketState<Next>>(std::move(next))) {
    configure_socket(state_->socket.lowest_layer().native_handle());
  }
  ~SocketStream() override {
    state_->stopped = true;
    quiesce(state_->socket);
    std::error_code ignored;
    state_->socket.lowest_layer().close(ignored);
  }

  void read_some(std::span<std::byte> into, Callback done) override {
    assert(!state_->read && "one read at a time");
    state_->read = std::move(done);
    state_->socket.async_read_some(asio::buffer(into.data(), into.size()),
                                   IoHandler<Next>{state_, &state_->read});
  }

  void write_some(std::span<const std::span<const std::byte>> buffers, Callback done) override {
    assert(!state_->written && "one write at a time");
    state_->written = std::move(done);
    const std::size_t count = std::min(buffers.size(), max_buffers);
    std::transform(buffers.begin(), buffers.begin() + static_cast<std::ptrdiff_t>(count),
                   state_->buffers.begin(),
                   [](const auto buffer) { return asio::const_buffer(buffer.data(), buffer.size()); });
    state_->socket.async_write_some(std::span(state_->buffers).first(count),
                                    IoHandler<Next>{state_, &state_->written});
  }

  bool all_acknowledged() const override {
    return tacit::tcp::all_acknowledged(state_->socket.lowest_layer().native_handle());
  }
  double unacknowledged_s() const override {
    return tacit::tcp::unacknowledged_s(state_->socket.lowest_layer().native_handle());
  }

  void stop() override {
    state_->stopped = true;
    quiesce(state_->socket);
    std::error_code ignored;
    state_->socket.lowest_layer().cancel(ignored);
  }

 protected:
  const std::shared_ptr<SocketState<Next>> state_;
};

class PlainStream final : public SocketStream<asio::ip::tcp::socket> {
 public:
  explicit PlainStream(asio::ip::tcp::socket socket)
      : SocketStream(std::move(socket)), handle_(state_->socket.native_handle()) {}

  std::size_t read_now(std::span<std::byte> into) override {
    const ssize_t received = ::recv(handle_, into.data(), into.size(), MSG_DONTWAIT);
    return received < 0 ? 0 : static_cast<std::size_t>(received);
  }

  std::size_t write_now(std::span<const std::span<const std::byte>> buffers) override {
    std::array<iovec, max_buffers> vectors;
    const std::size_t count = std::min(buffers.size(), max_buffers);
    for (std::size_t k = 0; k < count; ++k) {
      vectors[k] = {const_cast<std::byte*>(buffers[k].data()), buffers[k].size()};
    }
    msghdr message{};
    message.msg_iov = vectors.data();
    message.msg_iovlen = count;
    const ssize_t sent = ::sendmsg(handle_, &message, MSG_DONTWAIT | MSG_NOSIGNAL);
    return sent < 0 ? 0 : static_cast<std::size_t>(sent);
  }

 private:
  const int handle_;
};

// A TLS handshake in progress.
struct TlsHandshake {
  std::unique_ptr<TlsSocket> stream;
  OpenCallback done;
};

std::string read_file(const std::string& path) {
  auto text = try_read_file(path);
  if (!text) fail("tls: cannot read '{}'", path);
  return std::move(*text);
}

}  // namespace

std::unique_ptr<Stream> make_plain_stream(asio::ip::tcp::socket socket) {
  return std::make_unique<PlainStream>(std::move(socket));
}

void read_all(Stream& stream, std::span<std::byte> into, CompletionCallback done) {
  stream.read_some(into,
                   [&stream, into, done = std::move(done)](const std::error_code& error, std::size_t bytes) {
                     if (error || bytes == into.size()) {
                       done(error);
                     } else {
                       read_all(stream, into.subspan(bytes), done);
                     }
                   });
}

void write_all(Stream& stream, std::span<const std::byte> from, CompletionCallback done) {
  const auto buffers = std::make_shared<std::span<const std::byte>>(from);
  stream.write_some({buffers.get(), 1}, [&stream, buffers, done = std::move(done)](
                                            const std::error_code& error, std::size_t bytes) {
    if (error || bytes == buffers->size()) {
      done(error);
    } else {
      write_all(stream, buffers->subspan(bytes), done);
    }
  });
}

struct Tls {
  asio::ssl::context ssl{asio::ssl::context::tls};
};

std::shared_ptr<Tls> load_tls(const std::string& directory) {
  auto tls = std::make_shared<Tls>();
  const std::string ca = read_file(directory + "/ca.pem");
  const std::string certificate = read_file(directory + "/cert.pem");
  const std::string key = read_private_file("tls", directory + "/key.pem");
  std::string file = "ca.pem";
  try {
    asio::ssl::context& ssl = tls->ssl;
    ssl.set_options(asio::ssl::context::default_workarounds | asio::ssl::context::no_tlsv1 |
                    asio::ssl::context::no_tlsv1_1 | asio::ssl::context::no_sslv3);
    ssl.add_certificate_authority(asio::buffer(ca));
    file = "cert.pem";
    ssl.use_certificate_chain(asio::buffer(certificate));
    file = "key.pem";
    ssl.use_private_key(asio::buffer(key), asio::ssl::context::pem);
    ssl.set_verify_mode(asio::ssl::verify_peer | asio::ssl::verify_fail_if_no_peer_cert);
  } catch (const std::system_error& error) {
    fail("tls: cannot load '{}/{}': {}", directory, file, error.what());
  }
  return tls;
}

std::shared_ptr<void> open_stream(Tls* tls, asio::ip::tcp::socket socket, bool is_server, OpenCallback done) {
  if (tls == nullptr) {
    done(make_plain_stream(std::move(socket)), {});
    return nullptr;
  }
  const auto opening = std::make_shared<TlsHandshake>();
  opening->stream = std::make_unique<TlsSocket>(std::move(socket), tls->ssl);
  opening->done = std::move(done);
  const auto side = is_server ? asio::ssl::stream_base::server : asio::ssl::stream_base::client;
  opening->stream->async_handshake(side, [opening](const std::error_code& error) {
    if (const OpenCallback callback = std::exchange(opening->done, nullptr)) {
      callback(error ? nullptr : std::make_unique<SocketStream<TlsSocket>>(std::move(*opening->stream)),
               error);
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
