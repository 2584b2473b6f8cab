// HTTP server for the report and Prometheus metrics of running jobs. It only reads the runs' log files.
#pragma once

#include <memory>
#include <string>
#include <vector>

namespace tacit {

class HttpServer;

class LiveReport {
 public:
  // Serves the runs in `paths`, including runs that start later. `address` is PORT (loopback only) or
  // ADDRESS:PORT, in which case clients need the token in url(). Throws RuntimeError if it cannot listen.
  LiveReport(const std::string& address, std::vector<std::string> paths);
  // Sends the final report to connected browsers. Waits at most two seconds for slow clients.
  ~LiveReport();

  [[nodiscard]] const std::string& url() const { return url_; }

 private:
  class Routes;

  std::unique_ptr<Routes> routes_;
  std::unique_ptr<HttpServer> server_;
  std::string url_;
};

}  // namespace tacit
