// A backend over the blocking sends and receives of a tacit_network.
#pragma once

#include <mutex>
#include <optional>

#include "backends/process_engine.h"
#include "capi/callback_transport.h"

namespace tacit {

class CallbackBackend : public ProcessBackend, public PositionStore {
 public:
  // Throws Error if the network is invalid.
  CallbackBackend(const tacit_network& network, double timeout_s);

  int nodes() const final { return context_.size; }
  int first_rank() const final { return context_.rank; }
  bool writes_host_files() const final;
  void rendezvous(const std::vector<ConfigEntry>& entries) final;
  std::string broadcast(const std::string& text) final { return all_gather(text).front(); }
  Engine& open_engine() final;
  void close_engine() final;
  void interrupt(const std::string& reason) override;
  void publish_position(const Position& position) final;
  Position position_of(int member) final;

 protected:
  explicit CallbackBackend(double timeout_s);

  // Communicates through a network, whose ranks have these member ids, from now on.
  void connect(const tacit_network& network, const std::vector<int>& ids);
  // Destroys the engine and `program`, once no transfer uses them.
  void drop_engine(std::unique_ptr<NodeState> program, bool saves_for_resync);
  // Waits for the network's callbacks to return.
  void disconnect();
  [[nodiscard]] int failed_rank() { return transport_->failed_rank(); }

  RankContext context_;

 private:
  void fail_engine(std::unique_ptr<NodeState> program, const std::exception& error) final;
  std::vector<std::string> all_gather(const std::string& own);

  std::mutex mutex_;  // guards changes of the next two members, which other threads read
  std::optional<CallbackTransport> transport_;
  std::vector<int> ids_;
  std::optional<ProcessEngine> engine_;
  long gathers_ = 0;  // on this network
  Position published_;
  double published_s_ = 0;
};

}  // namespace tacit
