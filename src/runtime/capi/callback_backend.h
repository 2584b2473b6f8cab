// The backend for callers that supply their own network, and optionally a device, as callbacks.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "backends/position.h"
#include "backends/process_backend.h"
#include "capi/device.h"
#include "capi/network_callbacks.h"

namespace tacit {

class CallbackBackend final : public ProcessBackend, public PositionStore {
 public:
  // If `device` is null, buffers are in host memory.
  CallbackBackend(const tacit_network& network, const tacit_device* device);

  int nodes() const override { return network_.size(); }
  int first_rank() const override { return network_.rank(); }
  bool writes_host_files() const override { return writes_host_files_; }
  void rendezvous(const std::vector<ConfigEntry>& entries) override;
  std::string broadcast(const std::string& text) override;
  Engine& open_engine() override;
  void close_engine() override { engine_ = nullptr; }
  void interrupt(const std::string& reason) override { network_.abort(reason); }
  [[nodiscard]] bool shares_positions() const override { return network_.has_store(); }
  void publish_position(const Position& position) override;
  Position position_of(int rank) override;

 private:
  void fail_engine(std::unique_ptr<NodeState> program, const std::exception& error) override;
  // Sends `text` to each rank in `to` and returns one text from each rank in `from`.
  std::vector<std::string> exchange_text(const std::string& text, const std::vector<int>& to,
                                         const std::vector<int>& from);

  NetworkCallbacks network_;
  std::vector<int> others_;        // all but rank 0
  bool writes_host_files_ = true;  // set by the rendezvous
  Position published_;
  double published_s_ = 0;
  std::optional<CallbackDevice> device_;
  std::unique_ptr<Engine> engine_;
  // Kept after a failure, because the network may still use their memory.
  std::vector<std::pair<std::unique_ptr<Engine>, std::unique_ptr<NodeState>>> failed_;
};

}  // namespace tacit
