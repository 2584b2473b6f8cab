#include "backends/tcp/stream.h"

#include <sys/socket.h>
#include <sys/uio.h>

#include <algorithm>
#include <array>
#include <asio/ssl/context.hpp>
#include <asio/ssl/error.hpp>
#include <asio/ssl/stream.hpp>
#include <cassert>
#include <memory_resource>
#include <mutex>
#include <set>
#include <utility>

#include "backends/tcp/handshake.h"
#include "backends/tcp/sockets.h"
#include "base/error.h"

namespace tacit::tcp {

namespace {

using TlsSocket = asio::ssl::stream<asio::ip::tcp::socket>;

constexpr std::size_t max_buffers = 64;        // Asio's limit per write
constexpr unsigned char identity[] = "tacit";  // of the pre-shared key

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
    SocketStream::stop();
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
    for (std::size_t k = 0; k < count; ++k) state_->buffers[k] = {buffers[k].data(), buffers[k].size()};
    state_->socket.async_write_some(std::span(state_->buffers).first(count),
                                    IoHandler<Next>{state_, &state_->written});
  }

  int socket() const override { return state_->socket.lowest_layer().native_handle(); }
  bool all_acknowledged() const override { return tacit::tcp::all_acknowledged(socket()); }
  double unacknowledged_s() const override { return tacit::tcp::unacknowledged_s(socket()); }

  void stop() override {
    state_->stopped = true;
    // Prevent Asio from touching the caller's buffers with data that it still has to decrypt or encrypt.
    if constexpr (std::is_same_v<Next, TlsSocket>)
      SSL_set_shutdown(state_->socket.native_handle(), SSL_SENT_SHUTDOWN | SSL_RECEIVED_SHUTDOWN);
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

// A connection whose stream has not been created yet.
class Opening : public std::enable_shared_from_this<Opening> {
 public:
  Opening(asio::ssl::context& context, asio::ip::tcp::socket socket, OpenCallback done)
      : stream_(std::move(socket), context), done_(std::move(done)) {}

  // A client trusts no authority, so it rejects a server that presents a certificate instead of the key.
  void start_tls(asio::ssl::stream_base::handshake_type side) {
    if (side == asio::ssl::stream_base::client) stream_.set_verify_mode(asio::ssl::verify_peer);
    stream_.async_handshake(side, [self = shared_from_this()](const std::error_code& error) {
      if (error || !self->done_) return self->finish(nullptr, error);
      self->finish(std::make_unique<SocketStream<TlsSocket>>(std::move(self->stream_)), {});
    });
  }

  // The client's first byte shows whether it uses TLS.
  void accept(bool allows_plaintext) {
    const auto on_peeked = [self = shared_from_this(), allows_plaintext](const std::error_code& error, auto) {
      constexpr char handshake_record = 0x16;
      if (error || !self->done_) return self->finish(nullptr, error);
      if (self->first_byte_ == handshake_record) return self->start_tls(asio::ssl::stream_base::server);
      if (!allows_plaintext)
        return self->finish(nullptr, std::make_error_code(std::errc::wrong_protocol_type));
      self->finish(make_plain_stream(std::move(self->stream_.next_layer())), {});
    };
    stream_.next_layer().async_receive(asio::buffer(&first_byte_, 1), asio::socket_base::message_peek,
                                       on_peeked);
  }

  void cancel() {
    std::error_code ignored;
    if (std::exchange(done_, nullptr)) stream_.lowest_layer().close(ignored);
  }

 private:
  void finish(std::unique_ptr<Stream> stream, const std::error_code& error) {
    if (const OpenCallback done = std::exchange(done_, nullptr)) done(std::move(stream), error);
  }

  TlsSocket stream_;
  OpenCallback done_;
  char first_byte_ = 0;
};

bool is_within_host(const asio::ip::tcp::socket& socket) {
  std::error_code error;
  const auto local = socket.local_endpoint(error).address(), remote = socket.remote_endpoint(error).address();
  return !error && (remote == local || remote.is_loopback());
}

using Session = std::unique_ptr<SSL_SESSION, decltype(&SSL_SESSION_free)>;

// Returns the index under which a context stores its key. Asio uses the application's slot itself.
int key_index() {
  static const int index = SSL_CTX_get_ex_new_index(0, nullptr, nullptr, nullptr, nullptr);
  return index;
}

// Returns a new session with the pre-shared key, or null on failure.
SSL_SESSION* make_session(SSL* ssl) {
  constexpr unsigned char aes_128_gcm_sha256[] = {0x13, 0x01};
  const auto* const key = static_cast<const Hash*>(SSL_CTX_get_ex_data(SSL_get_SSL_CTX(ssl), key_index()));
  Session session(SSL_SESSION_new(), SSL_SESSION_free);
  const bool is_valid =
      session &&
      SSL_SESSION_set1_master_key(session.get(), reinterpret_cast<const unsigned char*>(key->data()),
                                  key->size()) == 1 &&
      SSL_SESSION_set_cipher(session.get(), SSL_CIPHER_find(ssl, aes_128_gcm_sha256)) == 1 &&
      SSL_SESSION_set_protocol_version(session.get(), TLS1_3_VERSION) == 1;
  return is_valid ? session.release() : nullptr;
}

}  // namespace

std::unique_ptr<Stream> make_plain_stream(asio::ip::tcp::socket socket) {
  return std::make_unique<PlainStream>(std::move(socket));
}

void read_all(Stream& stream, std::span<std::byte> into, CompletionCallback done) {
  stream.read_some(into,
                   [&stream, into, done = std::move(done)](const std::error_code& error, std::size_t bytes) {
                     if (error || bytes == into.size()) return done(error);
                     read_all(stream, into.subspan(bytes), done);
                   });
}

void write_all(Stream& stream, std::span<const std::byte> from, CompletionCallback done) {
  const auto buffers = std::make_shared<std::span<const std::byte>>(from);
  stream.write_some({buffers.get(), 1}, [&stream, buffers, done = std::move(done)](
                                            const std::error_code& error, std::size_t bytes) {
    if (error || bytes == buffers->size()) return done(error);
    write_all(stream, buffers->subspan(bytes), done);
  });
}

struct Tls {
  Hash key;
  bool always;
  asio::ssl::context ssl{asio::ssl::context::tls};
};

// OpenSSL combines the key with an ephemeral key exchange, so a leaked secret does not expose past traffic.
std::shared_ptr<Tls> make_tls(const Secret& secret, bool always) {
  std::string material = "tacit tls ";
  material.append(reinterpret_cast<const char*>(secret.bytes.data()), secret.bytes.size());
  auto tls = std::make_shared<Tls>(Tls{sha256(material), always});
  SSL_CTX* const context = tls->ssl.native_handle();
  if (SSL_CTX_set_min_proto_version(context, TLS1_3_VERSION) != 1 ||
      SSL_CTX_set_ciphersuites(context, "TLS_AES_128_GCM_SHA256") != 1 ||
      SSL_CTX_set_num_tickets(context, 0) != 1 || SSL_CTX_set_ex_data(context, key_index(), &tls->key) != 1)
    fail("OpenSSL does not provide TLS 1.3 with AES-GCM");
  SSL_CTX_set_psk_use_session_callback(
      // NOLINTNEXTLINE(readability-function-size): OpenSSL defines the parameters
      context,
      [](SSL* ssl, const EVP_MD*, const unsigned char** id, std::size_t* size, SSL_SESSION** session) {
        *id = identity;
        *size = sizeof identity - 1;
        return (*session = make_session(ssl)) != nullptr ? 1 : 0;
      });
  SSL_CTX_set_psk_find_session_callback(
      context, [](SSL* ssl, const unsigned char*, std::size_t, SSL_SESSION** session) {
        return (*session = make_session(ssl)) != nullptr ? 1 : 0;
      });
  return tls;
}

// The alert that a client receives depends on the server's version of OpenSSL.
bool is_secret_mismatch(const std::error_code& error) {
  const int reason = ERR_GET_REASON(static_cast<unsigned long>(error.value()));
  return error.category() == asio::error::get_ssl_category() &&
         (reason == SSL_R_BINDER_DOES_NOT_VERIFY || reason == SSL_R_SSLV3_ALERT_ILLEGAL_PARAMETER ||
          reason == SSL_R_TLSV1_ALERT_DECRYPT_ERROR);
}

std::shared_ptr<void> open_stream(Tls* tls, asio::ip::tcp::socket socket, bool is_server, OpenCallback done) {
  const bool allows_plaintext = tls == nullptr || (!tls->always && is_within_host(socket));
  if (tls == nullptr || (allows_plaintext && !is_server)) {
    done(make_plain_stream(std::move(socket)), {});
    return nullptr;
  }
  const auto opening = std::make_shared<Opening>(tls->ssl, std::move(socket), std::move(done));
  is_server ? opening->accept(allows_plaintext) : opening->start_tls(asio::ssl::stream_base::client);
  return {nullptr, [opening](void*) { opening->cancel(); }};
}

}  // namespace tacit::tcp
