// A minimal HTTP/1.1 server that bounds the memory and time that an unauthorized client can use.
//
// It answers one GET or HEAD request per connection, never reads a request body, and ignores all headers but
// those in HttpRequest. A client gets a thread only after its request has passed HttpHandler::screen().
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <string>

namespace tacit {

// The parts of a request, without percent-decoding. Absent parts are empty.
struct HttpRequest {
  std::string method, path, query;
  std::string host, authorization;  // headers

  // Returns the value of a query parameter, or "" if it is absent.
  [[nodiscard]] std::string parameter(const std::string& name) const;
};

struct HttpResponse {
  std::string status;  // for example "200 OK"
  std::string body;
  std::string type = "text/plain; charset=utf-8";
  // If set, returns further parts of the body, and nullopt at its end. Should return "" rather than block for
  // long, so that the server notices a disconnected client.
  std::function<std::optional<std::string>()> stream = nullptr;
};

// The callbacks through which an HttpServer answers requests.
class HttpHandler {
 public:
  virtual ~HttpHandler() = default;
  // Returns a short response, or nullopt to pass the request to respond(). Must not block.
  [[nodiscard]] virtual std::optional<HttpResponse> screen(const HttpRequest& request) const = 0;
  // Answers a request on a thread of its own.
  [[nodiscard]] virtual HttpResponse respond(const HttpRequest& request) = 0;
};

class HttpServer {
 public:
  // Listens on any free port if `port` is 0. Throws std::system_error if it cannot listen. `handler` must
  // outlive the server.
  HttpServer(const std::string& host, int port, HttpHandler& handler);
  // Disconnects the clients whose responses do not end within two seconds, and waits for the handler's calls.
  ~HttpServer();

  [[nodiscard]] int port() const;

 private:
  class Impl;

  std::unique_ptr<Impl> impl_;
};

}  // namespace tacit
