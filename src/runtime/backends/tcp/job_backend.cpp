#include "backends/tcp/job_backend.h"

#include <unistd.h>

#include "backends/tcp/transport/tcp_transport.h"
#include "base/error.h"
#include "base/system.h"

namespace tacit::tcp {

// The transport of one generation, with a channel of the job to each other member. It serves all engines of
// that generation, because a new connection costs several round trips.
class JobBackend::Connections final : private ConnectionProvider {
 public:
  Connections(const JobGroup& group, const TransportOptions& options)
      : loop_(group.job->event_loop()),
        membership_(options.members[static_cast<std::size_t>(options.rank)],
                    static_cast<int>(group.ranks.size())) {
    ConnectionProvider& provider = *this;
    transport_ = std::make_shared<TcpTransport>(loop_, membership_, provider, options);
    for (const int member : options.members) {
      if (member == membership_.rank()) continue;
      const auto adopt = [this, member,
                          transport = std::weak_ptr(transport_)](std::unique_ptr<Stream> stream) {
        if (transport.expired()) return;
        stream ? transport_->adopt(member, 0, std::move(stream)) : fail(member, "cannot connect to it");
      };
      const std::string name = fmt::format("{} {}", group.name, options.epoch);
      group.job->connect(group.ranks[static_cast<std::size_t>(member)], name, adopt);
    }
  }
  ~Connections() override { disconnect(); }

  [[nodiscard]] Membership& membership() { return membership_; }
  // Requires that disconnect() has not been called.
  [[nodiscard]] TcpTransport& transport() { return *transport_; }
  // Returns the member that has caused the first failure, or -1.
  [[nodiscard]] int failed_member() const { return failed_member_; }

  // Makes all waits throw. Thread-safe.
  void fail(int member, const std::string& message) override {
    int none = -1;
    failed_member_.compare_exchange_strong(none, member);
    membership_.fail(fmt::format("{} failed: {}", membership_.describe_rank(member), message));
    loop_.run([this] {
      if (transport_) transport_->wake();
    });
  }

  // Closes the channels, which makes the waits of the other members fail.
  void disconnect() {
    loop_.run([this] { transport_ = nullptr; });
  }

 private:
  void dial(int /*peer*/, int /*index*/) override {}  // the constructor has opened all channels

  EventLoop& loop_;
  Membership membership_;
  std::atomic<int> failed_member_ = -1;
  std::shared_ptr<TcpTransport> transport_;  // reset only on the event loop thread
};

JobBackend::JobBackend(JobGroup group, double timeout_s)
    : group_(std::move(group)), context_{0, 1, timeout_s, {}, false, [this] { poll(); }} {
  if (std::ranges::count(group_.ranks, group_.own_rank) != 1)
    fail("the ranks of a session must include rank {} once", group_.own_rank);
  if (group_.job->may_shrink()) {
    context_.elastic = true;
    context_.commits = this;
    context_.poll = [this] {
      poll();
      if (is_outdated()) throw MembershipChanged();
    };
  }
  join_latest_generation();
  first_generation_ = job_generation_;
}

// Other members may still be in the last barrier, so a goodbye tells them that this one has not failed.
JobBackend::~JobBackend() {
  const bool has_finished = !engine_ && !connections_->membership().failure() && !is_outdated();
  if (has_finished) connections_->transport().close();
}

void JobBackend::restart() {
  if (is_outdated()) change_membership(nullptr);
  first_generation_ = job_generation_;
}

std::string JobBackend::join_latest_generation() {
  const Generation latest = group_.job->latest_generation();
  if (std::ranges::count(latest.members, group_.own_rank) == 0)
    fail<ErrorKind::peer_lost>("the job continues without this rank: {}", latest.reason);
  job_generation_ = latest.number;
  members_.clear();
  job_ranks_.clear();
  peers_.clear();
  for (int member = 0; member < std::ssize(group_.ranks); ++member) {
    const int rank = group_.ranks[static_cast<std::size_t>(member)];
    if (std::ranges::count(latest.members, rank) == 0) continue;
    const auto node = static_cast<int>(members_.size());
    if (rank == group_.own_rank) {
      context_.rank = node;
    } else {
      peers_.push_back(node);
    }
    members_.push_back(member);
    job_ranks_.push_back(rank);
  }
  context_.size = static_cast<int>(members_.size());
  engines_ = 0;
  exchanges_ = 0;
  const TransportOptions options{.epoch = job_generation_, .rank = context_.rank, .members = members_};
  const std::lock_guard lock(mutex_);
  connections_ = std::make_unique<Connections>(group_, options);
  return latest.reason;
}

bool JobBackend::writes_host_files() const {
  const Membership& membership = connections_->membership();
  const auto host_of = [&](int member) { return membership.member(member).host; };
  return *std::ranges::find(members_, host_of(membership.rank()), host_of) == membership.rank();
}

void JobBackend::rendezvous(const std::vector<ConfigEntry>& entries) {
  std::vector<RankInfo> ranks;
  try {
    open_engine();
    for (const std::string& text :
         all_gather(pack(RankInfo{{host_name(), "", "", getpid()}, 0, entries, first_rank()})))
      ranks.push_back(unpack<RankInfo>(text));
    close_engine();
  } catch (...) {
    abandon_engine(nullptr);
  }
  for (std::size_t node = 0; node < ranks.size(); ++node)
    connections_->membership().set_member(members_[node], ranks[node].member);
  if (const auto mismatch = config_mismatch(ranks)) {
    connections_->transport().close();  // so that all members get this error
    fail("{}", *mismatch);
  }
}

std::vector<std::string> JobBackend::all_gather(std::string own) {
  gathered_text_ = std::move(own);
  const std::array own_size{static_cast<double>(gathered_text_.size())};
  std::vector<std::size_t> sizes;
  Request request = exchange_with_all({.buffer = {}, .bytes = {}, .scalars = own_size});
  for (const Message& message : request.wait()) sizes.push_back(static_cast<std::size_t>(message.scalars[0]));
  request.wait_sent();

  std::vector<std::string> texts;
  request = exchange_with_all({{}, std::as_bytes(std::span(gathered_text_)), {}}, sizes);
  for (const Message& message : request.wait())
    texts.emplace_back(reinterpret_cast<const char*>(message.bytes.data()), message.bytes.size());
  request.wait_sent();
  texts.insert(texts.begin() + first_rank(), gathered_text_);
  return texts;
}

Request JobBackend::exchange_with_all(const Message& message, std::span<const std::size_t> sizes) {
  return engine_->exchange({.channel = Channel::setup,
                            .step = ++exchanges_,
                            .message = message,
                            .to = peers_,
                            .from = peers_,
                            .sizes = sizes});
}

Engine& JobBackend::open_engine() {
  if (const auto failure = connections_->membership().failure())
    throw RuntimeError(*failure, ErrorKind::peer_lost);
  ++engines_;
  context_.begin = std::chrono::steady_clock::now();
  return engine_.emplace(connections_->transport(), context_);
}

// The next engine may repeat this one's tags. No member opens it before it has passed the barrier.
void JobBackend::close_engine() {
  connections_->transport().forget_received_tags();
  exchange_with_all({}).finish();
  engine_.reset();
}

void JobBackend::interrupt(const std::string& reason) {
  is_interrupted_ = true;
  const std::lock_guard lock(mutex_);
  connections_->fail(connections_->membership().rank(), reason);
}

void JobBackend::fail_engine(std::unique_ptr<NodeState> program, const std::exception& error) {
  connections_->fail(connections_->membership().rank(), error.what());
  if (engine_) connections_->transport().attach(nullptr);
  program = nullptr;
  engine_.reset();
  connections_->disconnect();
}

std::string JobBackend::change_membership(std::unique_ptr<NodeState> program) {
  if (engine_) connections_->transport().attach(nullptr);
  if (program) program->save_for_resync();
  program = nullptr;
  engine_.reset();
  return join_latest_generation();
}

void JobBackend::vote(const std::string& round, double timeout_s) {
  group_.job->vote(vote_for(round, timeout_s));
}

void JobBackend::await_commit(const std::string& round) {
  if (await_outcome(round) == Outcome::aborted) throw MembershipChanged();
}

void JobBackend::await_transfers(const std::function<void()>& wait, const std::function<int()>& late_node) {
  try {
    wait();
  } catch (const MembershipChanged&) {  // NOLINT(bugprone-empty-catch): the round may have its commit
  } catch (const RuntimeError& error) {
    const bool is_remote = error.kind() == ErrorKind::peer_lost || error.kind() == ErrorKind::timeout;
    int member = connections_->failed_member();
    if (const int node = late_node(); member < 0 && node >= 0)
      member = members_[static_cast<std::size_t>(node)];
    if (!is_remote || is_interrupted_ || member < 0) throw;
    const char* const reason = error.kind() == ErrorKind::timeout ? "a round has timed out waiting for it"
                                                                  : "its connection for rounds has failed";
    group_.job->report(group_.ranks[static_cast<std::size_t>(member)], job_generation_, reason, error.kind());
    (void)await_outcome("");  // no round has this name, so the next generation ends the wait
  }
}

// Needs no timeout, because the coordinator applies that of the vote.
Outcome JobBackend::await_outcome(const std::string& round) {
  Outcome outcome = Outcome::pending;
  const auto poll_caller = [this] {
    poll();
    if (is_interrupted_) fail<ErrorKind::peer_lost>("the wait for a round has been interrupted");
  };
  wait_and_poll(forever_s, poll_caller, [&, vote = vote_for(round)](double seconds) {
    outcome = group_.job->await_outcome(vote, seconds);
    return outcome != Outcome::pending;
  });
  return outcome;
}

Vote JobBackend::vote_for(const std::string& round, double timeout_s) const {
  const std::string name = fmt::format("{} {} {}", group_.name, engines_, round);
  return make_vote(name, job_generation_, job_ranks_, timeout_s);
}

void with_survivors(const JobGroup& group, double timeout_s,
                    const std::function<void(const std::shared_ptr<JobBackend>&)>& start) {
  const auto backend = std::make_shared<JobBackend>(group, timeout_s);
  for (;;) {
    try {
      return start(backend);
    } catch (const MembershipChanged&) {
      backend->restart();
    }
  }
}

}  // namespace tacit::tcp
