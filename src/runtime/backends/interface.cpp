#include "backends/interface.h"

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

#include "backends/launchers.h"
#include "base/error.h"

namespace tacit {
namespace {

// A destination used to query the routing table. No datagram is ever sent.
struct Target {
  sockaddr_storage address{};
  socklen_t size = 0;
};

std::string format_address(const sockaddr* address, socklen_t size) {
  std::string text(NI_MAXHOST, '\0');
  const int failed = getnameinfo(address, size, text.data(), NI_MAXHOST, nullptr, 0, NI_NUMERICHOST);
  text.resize(failed != 0 ? 0 : text.find('\0'));
  return text;
}

socklen_t address_size(const sockaddr* address) {
  return address->sa_family == AF_INET ? sizeof(sockaddr_in) : sizeof(sockaddr_in6);
}

bool is_loopback(const std::string& address) {
  return address.starts_with("127.") || address == "::1";
}

bool is_ipv4(const std::string& address) {
  return address.find(':') == std::string::npos;
}

bool is_link_local(const std::string& address) {
  return address.starts_with("fe80:") || address.starts_with("169.254.");
}

std::vector<Target> resolve(const std::string& name) {
  addrinfo hints{};
  hints.ai_socktype = SOCK_DGRAM;
  addrinfo* first = nullptr;
  const int failed = getaddrinfo(name.c_str(), "9", &hints, &first);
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
std::optional<std::string> source_address_for(const Target& target) {
  const int handle = socket(target.address.ss_family, SOCK_DGRAM | SOCK_CLOEXEC, 0);
  if (handle < 0) return {};
  sockaddr_storage local{};
  socklen_t size = sizeof local;
  auto* const self = reinterpret_cast<sockaddr*>(&local);
  const bool known = connect(handle, reinterpret_cast<const sockaddr*>(&target.address), target.size) == 0 &&
                     getsockname(handle, self, &size) == 0;
  close(handle);
  return known ? std::optional<std::string>(format_address(self, size)) : std::nullopt;
}

std::string format_interfaces(const std::vector<Interface>& all) {
  std::string list;
  for (const Interface& iface : all) {
    list += fmt::format("{}{} ({})", list.empty() ? "" : ", ", iface.name, iface.address);
  }
  return list.empty() ? "none" : list;
}

const Interface* find_by_address(const std::vector<Interface>& all, const std::string& address) {
  const auto found =
      std::find_if(all.begin(), all.end(), [&](const Interface& iface) { return iface.address == address; });
  return found == all.end() ? nullptr : &*found;
}

std::string format_address(const Target& target) {
  return format_address(reinterpret_cast<const sockaddr*>(&target.address), target.size);
}

// True for this machine's own host name on Debian, which maps it to 127.0.1.1.
bool all_loopback(const std::vector<Target>& targets) {
  return std::all_of(targets.begin(), targets.end(),
                     [](const Target& target) { return is_loopback(format_address(target)); });
}

// Returns unassigned documentation addresses (RFC 5737, RFC 3849), which select the default route.
std::vector<Target> external_targets() {
  std::vector<Target> targets = resolve("198.51.100.1");
  const std::vector<Target> more = resolve("2001:db8::1");
  targets.insert(targets.end(), more.begin(), more.end());
  return targets;
}

// Returns the first interface in `all` with a route to one of the targets.
const Interface* find_route(const std::vector<Interface>& all, const std::vector<Target>& targets) {
  for (const Target& target : targets) {
    const auto source = source_address_for(target);
    const Interface* found = source && !is_loopback(*source) ? find_by_address(all, *source) : nullptr;
    if (found != nullptr) return found;
  }
  return nullptr;
}

// Returns the first interface with the same address family as the targets.
const Interface& first_of_same_family(const std::vector<Interface>& all, const std::vector<Target>& targets) {
  const bool ipv6 = !targets.empty() &&
                    std::none_of(targets.begin(), targets.end(),
                                 [](const Target& target) { return target.address.ss_family == AF_INET; });
  const auto found = std::find_if(all.begin(), all.end(),
                                  [&](const Interface& iface) { return is_ipv4(iface.address) != ipv6; });
  return found == all.end() ? all.front() : *found;
}

const Interface* find_first(const std::vector<Interface>& all, bool loopback) {
  const auto found = std::find_if(all.begin(), all.end(),
                                  [&](const Interface& iface) { return iface.loopback == loopback; });
  return found == all.end() ? nullptr : &*found;
}

// Prefers the default route, which not every network has.
Interface external_interface(const std::vector<Interface>& all) {
  const Interface* found = find_route(all, external_targets());
  if (found == nullptr) found = find_first(all, false);
  return found != nullptr ? *found : all.front();
}

struct Filter {
  std::string source, names;
};

Filter find_filter(const std::string& requested, const Environment& environment) {
  if (!requested.empty()) return {"interface", requested};
  for (const char* name : interface_variables) {
    if (const auto found = env_string(environment, name)) return {name, *found};
  }
  return {};
}

// Returns the interfaces allowed by `requested` or the environment.
std::vector<Interface> allowed_interfaces(const std::string& requested, const Environment& environment,
                                          const std::vector<Interface>& all) {
  const Filter filter = find_filter(requested, environment);
  std::vector<Interface> candidates = filter.names.empty() ? all : filter_interfaces(all, filter.names);
  if (!candidates.empty()) return candidates;
  fail("{}={}: no active network interface matches; available interfaces: {}", filter.source, filter.names,
       format_interfaces(all));
}

}  // namespace

std::vector<Interface> list_interfaces() {
  ifaddrs* first = nullptr;
  if (getifaddrs(&first) != 0) {
    fail("cannot list the network interfaces: {}", std::generic_category().message(errno));
  }
  const std::unique_ptr<ifaddrs, decltype(&freeifaddrs)> all(first, &freeifaddrs);
  std::vector<std::tuple<unsigned, bool, bool, Interface>> found;
  for (const ifaddrs* iface = first; iface != nullptr; iface = iface->ifa_next) {
    if (iface->ifa_addr == nullptr || (iface->ifa_flags & IFF_UP) == 0) continue;
    if (iface->ifa_addr->sa_family != AF_INET && iface->ifa_addr->sa_family != AF_INET6) continue;
    const std::string address = format_address(iface->ifa_addr, address_size(iface->ifa_addr));
    const Interface item{iface->ifa_name, address, (iface->ifa_flags & IFF_LOOPBACK) != 0};
    found.emplace_back(if_nametoindex(iface->ifa_name), is_link_local(address), !is_ipv4(address), item);
  }
  std::stable_sort(found.begin(), found.end(), [](const auto& a, const auto& b) {
    return std::tie(std::get<0>(a), std::get<1>(a), std::get<2>(a)) <
           std::tie(std::get<0>(b), std::get<1>(b), std::get<2>(b));
  });
  std::vector<Interface> sorted;
  for (auto& entry : found) sorted.push_back(std::move(std::get<3>(entry)));
  return sorted;
}

std::vector<Interface> filter_interfaces(const std::vector<Interface>& all, const std::string& filter) {
  std::string_view names = filter;
  const bool exclude = names.starts_with('^');
  if (exclude) names.remove_prefix(1);
  const bool exact = names.starts_with('=');
  if (exact) names.remove_prefix(1);
  std::vector<Interface> named, others = all;
  while (!names.empty()) {
    const std::string_view name = names.substr(0, names.find(','));
    names.remove_prefix(std::min(names.size(), name.size() + 1));
    const auto is_named = [&](const Interface& iface) {
      return !name.empty() && (exact ? iface.name == name : iface.name.starts_with(name));
    };
    std::copy_if(others.begin(), others.end(), std::back_inserter(named), is_named);
    others.erase(std::remove_if(others.begin(), others.end(), is_named), others.end());
  }
  return exclude ? others : named;
}

Interface choose_interface(const std::string& filter, const std::string& master,
                           const Environment& environment) {
  const std::vector<Interface> all = list_interfaces();
  const std::vector<Interface> candidates = allowed_interfaces(filter, environment, all);
  const Interface* const loopback = find_first(all, true);
  if (is_loopback_host(master) && loopback != nullptr) return *loopback;
  if (master.empty())
    return candidates.size() == all.size() && loopback != nullptr ? *loopback
                                                                  : first_of_same_family(candidates, {});
  const std::vector<Target> targets = resolve(master);
  if (all_loopback(targets)) return external_interface(candidates);
  if (const Interface* found = find_route(candidates, targets)) return *found;
  if (candidates.size() < all.size()) return first_of_same_family(candidates, targets);
  fail("no route to the master {}; available interfaces: {}", master, format_interfaces(all));
}

Interface choose_external_interface(const std::string& filter, const Environment& environment) {
  return external_interface(allowed_interfaces(filter, environment, list_interfaces()));
}

bool is_loopback_host(const std::string& host) {
  return is_loopback(host) || host == "0.0.0.0" || host == "::" || host == "localhost" ||
         host.starts_with("localhost.") || host == "ip6-localhost";
}

std::vector<std::string> master_addresses(const std::string& master, const Interface& chosen) {
  std::vector<std::string> addresses;
  for (const Target& target : resolve(master)) {
    const std::string address = format_address(target);
    const std::string& candidate = is_loopback_host(address) ? chosen.address : address;
    if (std::find(addresses.begin(), addresses.end(), candidate) == addresses.end())
      addresses.push_back(candidate);
  }
  return addresses;
}

}  // namespace tacit
