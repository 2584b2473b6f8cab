// One node of a run at play: batches in, samples out.
#pragma once

#include <functional>
#include <string>
#include <type_traits>
#include <vector>

#include "session/checkpoint.h"
#include "session/measurement.h"
#include "session/members.h"

namespace tacit {

// What a node does, as a trace names it.
enum class Activity : std::uint8_t { gradient, update, mixing, averaging, measuring, saving };

class Track;  // session/trace.h

// Of models that must be equal and are not, by how far each node is from the average; empty where they are.
std::string warning_of_models(std::span<const double> distances);

class Trainer final : public NodeProgram {
 public:
  // Of one node of this process: it fills the summary and tells the sinks.
  // `carried`, where members may go and come, is what this one brings, and keeps what it leaves with.
  Trainer(const Run& run, Engine& engine, const StopFlag& stop, CarriedState* carried = nullptr);
  void pour_into(std::span<Sink* const> sinks, Summary* summary);
  // What this node does when is kept there.
  void keep_track(Track* track) { track_ = track; }

  bool advance() override;
  void leave() override;
  // On rank 0: the sinks and the summary have it.
  void warn(const std::string& text);
  [[nodiscard]] Node& node() { return node_; }
  // Before the others, who go on.
  [[nodiscard]] bool has_left() const { return ending_ == Ending::left; }
  // Steps completed.
  [[nodiscard]] long step() const { return step_; }

 private:
  // In the order in which they follow each other; a step ends with `close`, and what comes then is decided
  // there.
  enum class Next : unsigned char {
    learn,
    update,
    open,
    close,
    save,
    finish,
    settle,
    measure,
    score,
    publish,
    done,
    gather  // with the others, where some have gone or come
  };

  // Whether `next_` waits for what was sent in this very phase.
  [[nodiscard]] bool must_wait() const;
  [[nodiscard]] bool stops(double told) const;
  bool leaves();
  void play();
  void play_timed();
  [[nodiscard]] Activity activity(Next played, long averages) const;
  void score();
  void learn();
  void step_done();
  void tell_period();
  void publish();
  [[nodiscard]] bool samples() const;
  [[nodiscard]] bool evaluates() const;
  void judge(const Sample& sample);
  // The end of the run, before which one that is stopped saves its state unless it just has.
  [[nodiscard]] Next end() const;
  void begin_anew();
  void begin_with_others();
  void gather();
  void tell_members(const Gathering& gathering, long step);
  void carry_over(Archive&archive), carry_common(Archive&archive);
  void go_on_from(const Checkpoint& from);
  void save();
  void save_part(const std::function<void()>& write);
  void save_model();
  void seal();
  void look_at_models();
  void look_at_pace(const Spent& spent);
  void compare_batch_times();
  [[nodiscard]] bool keeps_files() const;
  template <class Event>
  void tell(void (Sink::*what)(const Event&), const std::type_identity_t<Event>& event);
  void leave_model(const std::filesystem::path& file);
  State state();
  void require_same(Archive& archive, const char* name, const std::string& text, const char* other) const;
  void require_same_task(Archive& archive) const;

  const Run& run_;
  const Layout layout_;
  Engine& engine_;
  const Ops& ops_;
  const StopFlag& stop_;
  Node node_;
  const Carried carries_;
  std::vector<float> carried_;  // by the task from step to step
  Workspace workspace_;
  Measurement measurement_;
  std::vector<float> staged_x_, staged_g_;  // where the host cannot look into buffers
  std::span<Sink* const> sinks_;
  Summary* summary_ = nullptr;
  Spent spent_;                        // since the last sample that was told
  Spent spent_so_far_;                 // in all
  std::vector<double> batch_times_s_;  // of a program, since the ranks last compared them
  double compared_s_ = 0;              // when that was
  Track* track_ = nullptr;
  CarriedState* const member_;
  std::optional<Gathering> gathering_;

  Next next_ = Next::learn;
  bool measured_now_ = false;  // in this phase, or gathered
  long step_ = 0;              // completed
  double step_began_s_ = 0;    // by the engine's clock
  long sample_every_;
  long samples_ = 0;
  long sampled_at_ = -1;                  // step of the last sample
  std::optional<Checkpoint> checkpoint_;  // that is being written and is not sealed yet
  std::string unsaved_;                   // why this node could not write its part
  long saved_at_ = -1;                    // step of the last checkpoint that all have written
  bool told_unlike_ = false, told_unwritten_ = false, told_pace_ = false;
  long told_period_ = -1;
  double told_to_end_s_ = unknown;  // when the others were to hear of it
  bool last_ = false;               // the sample to come ends the run
  Ending ending_ = Ending::finished;
};

}  // namespace tacit
