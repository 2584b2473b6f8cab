// What anybody may ask of the page of a run.
#include "report/http.h"

#include "fuzz.h"

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  return fuzz(data, size, [](std::string_view head) {
    using namespace tacit::http;
    const auto request = parse_request(head);
    if (!request) return;
    must(head.starts_with(request->method) && request->path.starts_with('/'), "a method comes before a path");
    for (const std::string_view field : {std::string_view(request->authorization),
                                         name_of_host(request->host), value_in(request->query, "token")})
      must(field.find("\r\n") == std::string_view::npos, "no field reaches into the next line");
  });
}
