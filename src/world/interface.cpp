#include "world/interface.h"

#include <arpa/inet.h>
#include <fmt/format.h>
#include <ifaddrs.h>
#include <net/if.h>
#include <netdb.h>
#include <netinet/in.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <memory>
#include <optional>
#include <system_error>
#include <tuple>

#include "base/error.h"
#include "world/launchers.h"

namespace tacit {
namespace {

// A destination used to query the routing table. No datagram is ever sent.
struct Target {
  sockaddr_storage address{};
  socklen_t size = 0;
};

std::string text_of(const sockaddr* address, socklen_t size) {
  std::string text(NI_MAXHOST, '\0');
  const int failed = getnameinfo(address, size, text.data(), NI_MAXHOST, nullptr, 0, NI_NUMERICHOST);
  text.resize(failed != 0 ? 0 : text.find('\0'));
  return text;
}

socklen_t size_of(const sockaddr* address) {
  return address->sa_family == AF_INET ? sizeof(sockaddr_in) : sizeof(sockaddr_in6);
}

bool is_loopback(const std::string& address) {
  return address.starts_with("127.") || address == "::1";
}

bool is_ipv4(const std::string& address) {
  return address.find(':') == std::string::npos;
}

bool reaches_the_link_only(const std::string& address) {
  return address.starts_with("fe80:") || address.starts_with("169.254.");
}

std::vector<Target> resolve(const std::string& name) {
  addrinfo wanted{};
  wanted.ai_socktype = SOCK_DGRAM;
  addrinfo* first = nullptr;
  const int failed = getaddrinfo(name.c_str(), "9", &wanted, &first);
  if (failed != 0) {
    fail("cannot resolve the master '{}': {}; use an address or a host name that this host can resolve", name,
         gai_strerror(failed));
  }
  const std::unique_ptr<addrinfo, decltype(&freeaddrinfo)> all(first, &freeaddrinfo);
  std::vector<Target> targets;
  for (const addrinfo* found = first; found != nullptr; found = found->ai_next) {
    Target target;
    target.size = found->ai_addrlen;
    std::copy_n(reinterpret_cast<const char*>(found->ai_addr), found->ai_addrlen,
                reinterpret_cast<char*>(&target.address));
    targets.push_back(target);
  }
  return targets;
}

// Returns the local address from which `target` is reached.
std::optional<std::string> source_towards(const Target& target) {
  const int handle = socket(target.address.ss_family, SOCK_DGRAM | SOCK_CLOEXEC, 0);
  if (handle < 0) return {};
  sockaddr_storage own{};
  socklen_t size = sizeof own;
  auto* const self = reinterpret_cast<sockaddr*>(&own);
  const bool known = connect(handle, reinterpret_cast<const sockaddr*>(&target.address), target.size) == 0 &&
                     getsockname(handle, self, &size) == 0;
  close(handle);
  return known ? std::optional<std::string>(text_of(self, size)) : std::nullopt;
}

std::string listed(const std::vector<Interface>& all) {
  std::string list;
  for (const Interface& one : all) {
    list += fmt::format("{}{} ({})", list.empty() ? "" : ", ", one.name, one.address);
  }
  return list.empty() ? "none" : list;
}

const Interface* with_address(const std::vector<Interface>& all, const std::string& address) {
  const auto found =
      std::find_if(all.begin(), all.end(), [&](const Interface& one) { return one.address == address; });
  return found == all.end() ? nullptr : &*found;
}

std::string text_of(const Target& target) {
  return text_of(reinterpret_cast<const sockaddr*>(&target.address), target.size);
}

// True for this machine's own host name on Debian, which maps it to 127.0.1.1.
bool lead_nowhere(const std::vector<Target>& targets) {
  return std::all_of(targets.begin(), targets.end(),
                     [](const Target& target) { return is_loopback(text_of(target)); });
}

// Returns unassigned documentation addresses (RFC 5737, RFC 3849), which select the default route.
std::vector<Target> outside() {
  std::vector<Target> targets = resolve("198.51.100.1");
  const std::vector<Target> more = resolve("2001:db8::1");
  targets.insert(targets.end(), more.begin(), more.end());
  return targets;
}

// Returns the first interface in `all` with a route to one of the targets.
const Interface* on_the_way(const std::vector<Interface>& all, const std::vector<Target>& targets) {
  for (const Target& target : targets) {
    const auto source = source_towards(target);
    const Interface* found = source && !is_loopback(*source) ? with_address(all, *source) : nullptr;
    if (found != nullptr) return found;
  }
  return nullptr;
}

// Returns the first interface with the same address family as the targets.
const Interface& alike(const std::vector<Interface>& all, const std::vector<Target>& targets) {
  const bool ipv6 = !targets.empty() &&
                    std::none_of(targets.begin(), targets.end(),
                                 [](const Target& target) { return target.address.ss_family == AF_INET; });
  const auto found = std::find_if(all.begin(), all.end(),
                                  [&](const Interface& one) { return is_ipv4(one.address) != ipv6; });
  return found == all.end() ? all.front() : *found;
}

const Interface* first_of(const std::vector<Interface>& all, bool loopback) {
  const auto found =
      std::find_if(all.begin(), all.end(), [&](const Interface& one) { return one.loopback == loopback; });
  return found == all.end() ? nullptr : &*found;
}

// Prefers the default route, which not every network has.
Interface outward(const std::vector<Interface>& all) {
  const Interface* found = on_the_way(all, outside());
  if (found == nullptr) found = first_of(all, false);
  return found != nullptr ? *found : all.front();
}

struct Wish {
  std::string by, names;
};

Wish wish_of(const std::string& wanted, const Environment& environment) {
  if (!wanted.empty()) return {"interface", wanted};
  for (const char* name : interface_variables) {
    if (const auto found = variable(environment, name)) return {name, *found};
  }
  return {};
}

// Returns the interfaces allowed by `requested` or the environment.
std::vector<Interface> wished(const std::string& wanted, const Environment& environment,
                              const std::vector<Interface>& all) {
  const Wish wish = wish_of(wanted, environment);
  std::vector<Interface> fit = wish.names.empty() ? all : fitting(all, wish.names);
  if (!fit.empty()) return fit;
  fail("{}={}: no active network interface matches; available interfaces: {}", wish.by, wish.names, listed(all));
}

}  // namespace

std::vector<Interface> interfaces() {
  ifaddrs* first = nullptr;
  if (getifaddrs(&first) != 0) {
    fail("cannot list the network interfaces: {}", std::generic_category().message(errno));
  }
  const std::unique_ptr<ifaddrs, decltype(&freeifaddrs)> all(first, &freeifaddrs);
  std::vector<std::tuple<unsigned, bool, bool, Interface>> found;
  for (const ifaddrs* one = first; one != nullptr; one = one->ifa_next) {
    if (one->ifa_addr == nullptr || (one->ifa_flags & IFF_UP) == 0) continue;
    if (one->ifa_addr->sa_family != AF_INET && one->ifa_addr->sa_family != AF_INET6) continue;
    const std::string address = text_of(one->ifa_addr, size_of(one->ifa_addr));
    const Interface item{one->ifa_name, address, (one->ifa_flags & IFF_LOOPBACK) != 0};
    found.emplace_back(if_nametoindex(one->ifa_name), reaches_the_link_only(address), !is_ipv4(address),
                       item);
  }
  std::stable_sort(found.begin(), found.end(), [](const auto& a, const auto& b) {
    return std::tie(std::get<0>(a), std::get<1>(a), std::get<2>(a)) <
           std::tie(std::get<0>(b), std::get<1>(b), std::get<2>(b));
  });
  std::vector<Interface> sorted;
  for (auto& entry : found) sorted.push_back(std::move(std::get<3>(entry)));
  return sorted;
}

std::vector<Interface> fitting(const std::vector<Interface>& all, const std::string& wish) {
  std::string_view names = wish;
  const bool without = names.starts_with('^');
  if (without) names.remove_prefix(1);
  const bool exact = names.starts_with('=');
  if (exact) names.remove_prefix(1);
  std::vector<Interface> named, others = all;
  while (!names.empty()) {
    const std::string_view name = names.substr(0, names.find(','));
    names.remove_prefix(std::min(names.size(), name.size() + 1));
    const auto is_named = [&](const Interface& one) {
      return !name.empty() && (exact ? one.name == name : one.name.starts_with(name));
    };
    std::copy_if(others.begin(), others.end(), std::back_inserter(named), is_named);
    others.erase(std::remove_if(others.begin(), others.end(), is_named), others.end());
  }
  return without ? others : named;
}

Interface choose_interface(const std::string& wanted, const std::string& master,
                           const Environment& environment) {
  const std::vector<Interface> all = interfaces();
  const std::vector<Interface> fit = wished(wanted, environment, all);
  const Interface* const loopback = first_of(all, true);
  if (means_loopback(master) && loopback != nullptr) return *loopback;
  if (master.empty()) return fit.size() == all.size() && loopback != nullptr ? *loopback : alike(fit, {});
  const std::vector<Target> targets = resolve(master);
  if (lead_nowhere(targets)) return outward(fit);
  if (const Interface* found = on_the_way(fit, targets)) return *found;
  if (fit.size() < all.size()) return alike(fit, targets);
  fail("no route to the master {}; available interfaces: {}", master, listed(all));
}

Interface choose_outward(const std::string& wanted, const Environment& environment) {
  return outward(wished(wanted, environment, interfaces()));
}

bool means_loopback(const std::string& host) {
  return is_loopback(host) || host == "0.0.0.0" || host == "::" || host == "localhost" ||
         host.starts_with("localhost.") || host == "ip6-localhost";
}

std::vector<std::string> ways_to(const std::string& master, const Interface& chosen) {
  std::vector<std::string> addresses;
  for (const Target& target : resolve(master)) {
    const std::string address = text_of(target);
    const std::string& way = means_loopback(address) ? chosen.address : address;
    if (std::find(addresses.begin(), addresses.end(), way) == addresses.end()) addresses.push_back(way);
  }
  return addresses;
}

}  // namespace tacit
