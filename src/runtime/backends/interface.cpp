#include "backends/interface.h"

#include <fmt/format.h>
#include <ifaddrs.h>
#include <net/if.h>
#include <netdb.h>
#include <netinet/in.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <map>
#include <memory>
#include <system_error>
#include <tuple>

#include "base/error.h"

namespace tacit {
namespace {

using AddressInfo = std::unique_ptr<addrinfo, decltype(&freeaddrinfo)>;

std::string format_address(const sockaddr* address) {
  const socklen_t size = address->sa_family == AF_INET ? sizeof(sockaddr_in) : sizeof(sockaddr_in6);
  char text[NI_MAXHOST];
  return getnameinfo(address, size, text, sizeof text, nullptr, 0, NI_NUMERICHOST) == 0 ? text : "";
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

AddressInfo look_up(const std::string& host, const std::string& label = "the master") {
  addrinfo hints{};
  hints.ai_socktype = SOCK_DGRAM;
  addrinfo* first = nullptr;
  const int failed = getaddrinfo(host.c_str(), "9", &hints, &first);
  if (failed != 0) {
    fail("cannot resolve {} '{}': {}; use an address or a host name that this host can resolve", label, host,
         gai_strerror(failed));
  }
  return {first, &freeaddrinfo};
}

// Returns the local address on the route to `address`, or "" if there is no route. Sends no datagram.
std::string source_address_for(const std::string& address) {
  const AddressInfo target = look_up(address);
  const int handle = socket(target->ai_family, SOCK_DGRAM | SOCK_CLOEXEC, 0);
  if (handle < 0) return "";
  sockaddr_storage storage{};
  socklen_t size = sizeof storage;
  auto* const local = reinterpret_cast<sockaddr*>(&storage);
  const bool routed =
      connect(handle, target->ai_addr, target->ai_addrlen) == 0 && getsockname(handle, local, &size) == 0;
  close(handle);
  return routed ? format_address(local) : "";
}

std::string format_interfaces(const std::vector<Interface>& all) {
  std::string list;
  for (const Interface& iface : all) {
    list += fmt::format("{}{} ({})", list.empty() ? "" : ", ", iface.name, iface.address);
  }
  return list.empty() ? "none" : list;
}

// Returns the first interface in `all` with a route to one of the addresses, or null.
const Interface* find_route(const std::vector<Interface>& all, const std::vector<std::string>& addresses) {
  for (const std::string& address : addresses) {
    const std::string source = source_address_for(address);
    const auto found = std::ranges::find(all, source, &Interface::address);
    if (found != all.end() && !source.empty() && !is_loopback(source)) return &*found;
  }
  return nullptr;
}

// Returns the first IPv4 or IPv6 interface, or else the first of all.
const Interface& first_of_family(const std::vector<Interface>& all, bool ipv4) {
  const auto found =
      std::ranges::find_if(all, [&](const Interface& iface) { return is_ipv4(iface.address) == ipv4; });
  return found == all.end() ? all.front() : *found;
}

// Prefers the default route, which not every network has.
Interface external_interface(const std::vector<Interface>& all) {
  // Unassigned documentation addresses (RFC 5737, RFC 3849) select the default route.
  if (const Interface* routed = find_route(all, {"198.51.100.1", "2001:db8::1"})) return *routed;
  const auto found = std::ranges::find(all, false, &Interface::loopback);
  return found == all.end() ? all.front() : *found;
}

// Returns the interfaces allowed by `filter` or, if it is empty, by the environment.
std::vector<Interface> allowed_interfaces(std::string filter, const Environment& environment,
                                          const std::vector<Interface>& all) {
  std::string source = "interface";
  for (const char* name : interface_variables) {
    if (!filter.empty()) break;
    source = name;
    filter = environment(name).value_or("");
  }
  std::vector<Interface> candidates = filter.empty() ? all : filter_interfaces(all, filter);
  if (!candidates.empty()) return candidates;
  fail("{}={}: no active network interface matches; available interfaces: {}", source, filter,
       format_interfaces(all));
}

}  // namespace

std::vector<Interface> list_interfaces() {
  ifaddrs* first = nullptr;
  if (getifaddrs(&first) != 0) {
    fail("cannot list the network interfaces: {}", std::generic_category().message(errno));
  }
  const std::unique_ptr<ifaddrs, decltype(&freeifaddrs)> all(first, &freeifaddrs);
  std::multimap<std::tuple<unsigned, bool, bool>, Interface> found;
  for (const ifaddrs* iface = first; iface != nullptr; iface = iface->ifa_next) {
    if (iface->ifa_addr == nullptr || (iface->ifa_flags & IFF_UP) == 0) continue;
    if (iface->ifa_addr->sa_family != AF_INET && iface->ifa_addr->sa_family != AF_INET6) continue;
    const std::string address = format_address(iface->ifa_addr);
    found.emplace(std::tuple(if_nametoindex(iface->ifa_name), is_link_local(address), !is_ipv4(address)),
                  Interface{iface->ifa_name, address, (iface->ifa_flags & IFF_LOOPBACK) != 0});
  }
  std::vector<Interface> sorted;
  for (const auto& [order, iface] : found) sorted.push_back(iface);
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
    std::ranges::copy_if(others, std::back_inserter(named), is_named);
    std::erase_if(others, is_named);
  }
  return exclude ? others : named;
}

Interface choose_interface(const std::string& filter, const std::string& master,
                           const Environment& environment) {
  const std::vector<Interface> all = list_interfaces();
  const std::vector<Interface> candidates = allowed_interfaces(filter, environment, all);
  const bool filtered = candidates.size() < all.size();
  const bool single_host = is_loopback_host(master) || (master.empty() && !filtered);
  const auto loopback = std::ranges::find(all, true, &Interface::loopback);
  if (single_host && loopback != all.end()) return *loopback;
  if (master.empty()) return first_of_family(candidates, /*ipv4=*/true);
  const std::vector<std::string> addresses = resolve_host(master, "the master");
  // Debian maps this machine's own host name to 127.0.1.1.
  if (std::ranges::all_of(addresses, is_loopback)) return external_interface(candidates);
  if (const Interface* found = find_route(candidates, addresses)) return *found;
  if (filtered) return first_of_family(candidates, std::ranges::any_of(addresses, is_ipv4));
  fail("no route to the master {}; available interfaces: {}", master, format_interfaces(all));
}

Interface choose_external_interface(const std::string& filter, const Environment& environment) {
  return external_interface(allowed_interfaces(filter, environment, list_interfaces()));
}

std::vector<std::string> resolve_host(const std::string& host, const std::string& label) {
  const AddressInfo all = look_up(host, label);
  std::vector<std::string> addresses;
  for (const addrinfo* found = all.get(); found != nullptr; found = found->ai_next)
    addresses.push_back(format_address(found->ai_addr));
  return addresses;
}

bool is_loopback_host(const std::string& host) {
  return is_loopback(host) || host == "0.0.0.0" || host == "::" || host == "localhost" ||
         host.starts_with("localhost.") || host == "ip6-localhost";
}

std::vector<std::string> master_addresses(const std::string& master, const Interface& chosen) {
  std::vector<std::string> addresses;
  for (const std::string& address : resolve_host(master, "the master")) {
    const std::string& candidate = is_loopback_host(address) ? chosen.address : address;
    if (std::ranges::find(addresses, candidate) == addresses.end()) addresses.push_back(candidate);
  }
  return addresses;
}

}  // namespace tacit
