#include "report/http.h"

#include <fmt/core.h>

#include <algorithm>
#include <cctype>

namespace tacit::http {
namespace {

constexpr std::string_view ends = "\r\n";

// What stands before the separator; the text goes on behind it.
std::string_view taken(std::string_view& text, std::string_view separator) {
  const std::size_t end = std::min(text.find(separator), text.size());
  const std::string_view part = text.substr(0, end);
  text.remove_prefix(std::min(text.size(), end + separator.size()));
  return part;
}

bool same_name(std::string_view one, std::string_view other) {
  return std::equal(one.begin(), one.end(), other.begin(), other.end(),
                    [](unsigned char a, unsigned char b) { return std::tolower(a) == std::tolower(b); });
}

const char* words_of(int status) {
  switch (status) {
    case 200: return "OK";
    case 400: return "Bad Request";
    case 401: return "Unauthorized";
    case 403: return "Forbidden";
    case 404: return "Not Found";
    case 405: return "Method Not Allowed";
    default: return "Error";
  }
}

}  // namespace

std::optional<Request> parse_request(std::string_view head) {
  std::string_view line = taken(head, ends);
  Request request;
  request.method = taken(line, " ");
  std::string_view target = taken(line, " ");
  request.path = taken(target, "?");
  request.query = target;
  if (request.method.empty() || !request.path.starts_with('/') || !line.starts_with("HTTP/1."))
    return std::nullopt;
  while (!head.empty()) {
    std::string_view value = taken(head, ends);
    const std::string_view name = taken(value, ":");
    while (value.starts_with(' ')) value.remove_prefix(1);
    if (same_name(name, "host")) request.host = value;
    if (same_name(name, "authorization")) request.authorization = value;
  }
  return request;
}

std::string_view value_in(std::string_view query, std::string_view name) {
  while (!query.empty()) {
    std::string_view value = taken(query, "&");
    if (taken(value, "=") == name) return value;
  }
  return {};
}

std::string_view name_of_host(std::string_view host) {
  if (host.starts_with('[') && host.find(']') != std::string_view::npos)
    return host.substr(1, host.find(']') - 1);
  return host.substr(0, host.find(':'));
}

Answer plain(int status, const std::string& text) {
  return {status, "text/plain; charset=utf-8", std::make_shared<const std::string>(text), false};
}

std::string head_of(const Answer& answer) {
  std::string head = fmt::format(
      "HTTP/1.1 {} {}\r\nContent-Type: {}\r\nConnection: close\r\nCache-Control: no-store\r\n"
      "X-Content-Type-Options: nosniff\r\nReferrer-Policy: no-referrer\r\n",
      answer.status, words_of(answer.status), answer.type);
  if (!answer.follows) head += fmt::format("Content-Length: {}\r\n", answer.body ? answer.body->size() : 0);
  return head + "\r\n";
}

}  // namespace tacit::http
