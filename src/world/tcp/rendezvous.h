// How a process finds the others of its job: those who start with it, or those who are at work already. All
// look first where rank 0 listens, at the master's port or where a file says.
#pragma once

#include <atomic>
#include <functional>
#include <memory>
#include <set>
#include <string>
#include <thread>
#include <vector>

#include "world/tcp/connect.h"
#include "world/tcp/membership.h"
#include "world/tcp/tcp.h"

namespace tacit::tcp {

// Before the next call: processes that started together do not call together for ever.
double pause_s(int calls, int rank);

class Rendezvous {
 public:
  Rendezvous(const JobSettings& settings, const Secret& secret, Loop& loop, Membership& members,
             AcceptPolicy& policy);
  ~Rendezvous();
  Rendezvous(const Rendezvous&) = delete;
  Rendezvous& operator=(const Rendezvous&) = delete;

  // Who this is, and where it listens.
  [[nodiscard]] const Member& me() const { return me_; }
  [[nodiscard]] const Place& place() const { return place_; }
  [[nodiscard]] std::string remarks() const { return port_->remarks(); }

  // Whether others are at work who have lost whoever had this rank; false also where they are about to meet.
  bool finds_others(double seconds);
  // Their centre, for who joins them.
  Called call_centre();
  // Rank 0: listens where the others come.
  void open();
  // Every other rank: calls until rank 0 has answered.
  Called call_master();

  // All on the loop's thread.
  void call(const Target& target, const Hello& mine, std::function<void(Called)> done) {
    dialer_.call(target, mine, std::move(done));
  }
  // Whether this process does not know yet what `finds_others` is to find out.
  [[nodiscard]] bool looks() const { return looks_; }
  // Somebody has called who does not want to send data.
  void heard(const Hello& caller);
  // While all are to come together: throws LeftBehind where the others turn out to be at work. This host may
  // have been cut off when it looked for them.
  void look_again();
  // From now on who is started again is to find those who are at work, of whom this is one. `centre`: its
  // rank.
  void keep_door(const std::function<int()>& centre);
  void leave_door() { keeping_ = nullptr, door_ = nullptr; }

 private:
  void listen(const std::string& master, int first, int count);
  void keep_file(const std::stop_token& stop);
  [[nodiscard]] std::unique_ptr<Port> port_at(const std::string& address, int first, int count);
  [[nodiscard]] std::vector<Place> places() const;
  [[nodiscard]] bool by_file() const { return !settings_.rendezvous.empty(); }
  Place look(double seconds);
  Place await_callers(double seconds);
  Called call_once(const Target& target, Purpose purpose);

  const JobSettings& settings_;
  const Identity& identity_ = settings_.identity;
  const Secret& secret_;
  const std::unique_ptr<Tls> tls_;
  Loop& loop_;
  Membership& members_;
  AcceptPolicy& policy_;
  Member me_;
  Place place_;
  Place master_;  // where rank 0 listened at first
  Place centre_;  // of others who are at work
  // On the loop's thread.
  Dialer dialer_;
  std::unique_ptr<Port> port_, door_;  // `door_`: at `master_`, where rank 0 is no more
  Alarm keeping_;
  std::atomic<bool> leads_{false};
  bool looks_ = false;
  // Under the members' lock: who has called, and where one of them says that the centre is.
  std::set<std::uint32_t> callers_;
  Place told_;
  std::jthread keeper_;  // of the file: its disk may stand still, and the loop may not
};

}  // namespace tacit::tcp
