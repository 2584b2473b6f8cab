// Requests and answers of HTTP as texts: all that is read of a visitor. No socket is touched.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <string_view>

namespace tacit::http {

struct Request {
  std::string method, path, query;
  std::string host, authorization;  // of the head; empty where it has none
};

// The first line and the fields of a head. Nothing for what is no request.
std::optional<Request> parse_request(std::string_view head);
// The value of NAME=VALUE in a query; empty for none.
std::string_view value_in(std::string_view query, std::string_view name);
// The host of a Host field without port and brackets.
std::string_view name_of_host(std::string_view host);

struct Answer {
  int status = 200;
  std::string type = "text/plain; charset=utf-8";
  std::shared_ptr<const std::string> body;
  bool follows = false;  // the connection stays open for what will be told (server-sent events)
};

Answer plain(int status, const std::string& text);
std::string head_of(const Answer& answer);

}  // namespace tacit::http
