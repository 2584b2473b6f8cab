// Selects the network interface that a job uses.
#pragma once

#include <array>
#include <string>
#include <vector>

#include "backends/identity.h"

namespace tacit {

struct Interface {
  std::string name, address;
  bool loopback = false;
};

// Environment variables that select the interface, in order of precedence.
inline constexpr std::array interface_variables = {"TACIT_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME",
                                                   "NCCL_SOCKET_IFNAME"};

// Returns every address of the interfaces that are up. Within an interface, IPv4 comes first and link-local
// addresses come last.
std::vector<Interface> list_interfaces();

// Returns the interfaces that match `filter`, in the filter's order. "eth,ib" matches prefixes, "=eth0,eth1"
// matches exact names, "^docker,lo" excludes prefixes and "^=eth0" excludes exact names.
std::vector<Interface> filter_interfaces(const std::vector<Interface>& all, const std::string& filter);

// Returns the interface selected by `filter`, or else by TACIT_SOCKET_IFNAME, GLOO_SOCKET_IFNAME or
// NCCL_SOCKET_IFNAME. Among several candidates, picks the one on the route to `master` (a name or address).
// Returns the loopback interface if `master` is a loopback address, or if it is empty and no filter is set.
// Throws RuntimeError if no interface matches or `master` does not resolve.
Interface choose_interface(const std::string& filter, const std::string& master,
                           const Environment& environment = process_environment());

// Like choose_interface(), for a process that must be reachable from other hosts when no master is known.
Interface choose_external_interface(const std::string& filter,
                                    const Environment& environment = process_environment());

// Returns the addresses at which to look for the master. Loopback results are replaced with the address of
// `chosen`, because the master's own host may resolve its name to the loopback interface.
std::vector<std::string> master_addresses(const std::string& master, const Interface& chosen);

// Returns the numeric addresses of a host. Otherwise throws a RuntimeError in which `label` describes it.
std::vector<std::string> resolve_host(const std::string& host, const std::string& label);

// Returns true if `host` refers to the local host on every machine.
bool is_loopback_host(const std::string& host);

}  // namespace tacit
