// The backend for callers that supply their own network, and optionally a device, as callbacks.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "capi/device.h"
#include "capi/post.h"
#include "world/position.h"
#include "world/process_world.h"

namespace tacit {

class ProgramWorld final : public ProcessWorld, public PositionBoard {
 public:
  // If `device` is null, buffers are in host memory.
  ProgramWorld(const tacit_network& network, const tacit_device* device);

  int nodes() const override { return post_.size(); }
  int first() const override { return post_.rank(); }
  bool keeps_files() const override { return keeps_files_; }
  void meet(const std::vector<Fact>& facts) override;
  std::string broadcast(const std::string& text) override;
  Engine& open_engine() override;
  void close_engine() override { engine_ = nullptr; }
  void interrupt(const std::string& why) override { post_.abort(why); }
  [[nodiscard]] bool shares_positions() const override { return post_.has_store(); }
  void publish_position(const Position& position) override;
  Position position_of(int rank) override;

 private:
  void fail_engine(std::unique_ptr<NodeProgram> program, const std::exception& error) override;
  // Sends `text` to each rank in `to` and returns one text from each rank in `from`.
  std::vector<std::string> pass(const std::string& text, const std::vector<int>& to,
                                const std::vector<int>& from);

  Post post_;
  std::vector<int> others_;  // all but rank 0
  bool keeps_files_ = true;  // set by the rendezvous
  Position published_;
  double published_s_ = 0;
  std::optional<ProgramDevice> device_;
  std::unique_ptr<Engine> engine_;
  // Kept after a failure, because the network may still use their memory.
  std::vector<std::pair<std::unique_ptr<Engine>, std::unique_ptr<NodeProgram>>> failed_;
};

}  // namespace tacit
