#include <fmt/format.h>
#include <fmt/ranges.h>
#include <unistd.h>

#include <CLI/CLI.hpp>
#include <Eigen/Core>
#include <nlohmann/json.hpp>
#include <sstream>

#include "backends/backend.h"
#include "backends/interface.h"
#include "backends/tcp/secret.h"
#include "base/error.h"
#include "cli/command.h"
#include "models/model.h"
#include "session/host.h"
#include "session/json.h"

namespace tacit::cli {
namespace {

using Json = nlohmann::ordered_json;

template <class Probe>
Json result_or_error(const Probe& probe) {
  try {
    return probe();
  } catch (const Error& error) {
    return {{"error", error.what()}};
  }
}

Json json_of(const Interface& interface) {
  return {{"name", interface.name}, {"address", interface.address}, {"loopback", interface.loopback}};
}

Json json_of(const Identity& identity) {
  Json document{{"launcher", identity.launcher}, {"rank", identity.rank}, {"size", identity.size}};
  document["local_rank"] = identity.local_rank;
  document["local_size"] = identity.local_size;
  if (identity.size == 1) return document;
  document["master"] = identity.master;
  document["port"] = identity.port;
  document["port_taken"] = identity.port_taken;
  document["job"] = identity.job;
  return document;
}

Json all_interfaces() {
  Json list = Json::array();
  for (const Interface& interface : list_interfaces()) list.push_back(json_of(interface));
  return list;
}

std::string interface_override(const Environment& environment) {
  for (const char* name : interface_variables) {
    const auto value = environment(name);
    if (value && !value->empty()) return fmt::format("{}={}", name, *value);
  }
  return "";
}

Json secret_status(const Environment& environment) {
  const bool configured = tcp::find_secret(environment).provided;
  const auto text = environment("TACIT_SECRET");
  const char* variable = text && !text->empty() ? "TACIT_SECRET" : "TACIT_SECRET_FILE";
  return {{"configured", configured}, {"source", configured ? variable : ""}};
}

// Returns the path of a program, or an empty string if it is not on PATH.
std::string program(const Environment& environment, const std::string& name) {
  std::istringstream directories(environment("PATH").value_or(""));
  for (std::string directory; std::getline(directories, directory, ':');) {
    std::string candidate = fmt::format("{}/{}", directory.empty() ? "." : directory, name);
    if (access(candidate.c_str(), X_OK) == 0) return candidate;
  }
  return "";
}

std::string format_identity(const Json& identity) {
  if (identity.contains("error")) return identity["error"];
  const std::string family = identity["launcher"];
  if (family.empty()) return "no launcher detected (single process)";
  const int rank = identity["rank"], size = identity["size"];
  std::string text = fmt::format("{}: rank {} of {}", family, rank, size);
  if (size == 1) return text;
  return fmt::format("{}, rank 0 at {} port {}{}", text, identity["master"].get<std::string>(),
                     identity["port"].get<int>(),
                     identity["port_taken"].get<bool>() ? " or a following port" : "");
}

std::string format_secret(const Json& secret) {
  if (secret.contains("error")) return secret["error"];
  if (secret["configured"]) return fmt::format("from {}", secret["source"].get<std::string>());
  return fmt::format("none (not needed on a single machine); tacit launch generates one, otherwise {}",
                     tcp::secret_hint);
}

std::string format_interface(const Json& interface) {
  if (interface.contains("error")) return interface["error"];
  return fmt::format("{} ({})", interface["name"].get<std::string>(),
                     interface["address"].get<std::string>());
}

std::string format_interfaces(const Json& list) {
  if (list.is_object()) return format_interface(list);
  std::string text;
  for (const Json& interface : list) text += (text.empty() ? "" : ", ") + format_interface(interface);
  return text;
}

std::string format_programs(const Json& programs) {
  std::string text;
  for (const auto& [name, path] : programs.items()) {
    const std::string location = path.get<std::string>();
    text += fmt::format("{}{} {}", text.empty() ? "" : ", ", name, location.empty() ? "not found" : location);
  }
  return text;
}

// Describes how this machine and the current environment would run a multi-process job. Does not initialize
// MPI or send anything. Problems are reported under the key "error".
Json network_document(const Environment& environment) {
  const Json identity = result_or_error([&] { return json_of(resolve_identity({}, environment, true)); });
  const std::string master = identity.value("master", "");
  Json tcp{{"interfaces", result_or_error(all_interfaces)}};
  tcp["selected_interface"] = result_or_error([&] {
    return json_of(master.empty() ? choose_external_interface("", environment)
                                  : choose_interface("", master, environment));
  });
  tcp["interface_override"] = interface_override(environment);
  tcp["secret"] = result_or_error([&] { return secret_status(environment); });
  Json document{{"identity", identity}, {"tcp", tcp}, {"mpi", {{"built_in", has_mpi()}}}};
  for (const char* name : {"ssh", "mpirun", "srun", "torchrun"}) {
    document["programs"][name] = program(environment, name);
  }
  return document;
}

// Formats the result of network_document() for the terminal.
std::string network_text(const Json& document) {
  const Json& tcp = document["tcp"];
  const std::string override_text = tcp["interface_override"];
  const char* mpi =
      document["mpi"]["built_in"]
          ? "built in"
          : "not built in: install libopenmpi-dev or libmpich-dev, then reconfigure and rebuild";
  std::string text = fmt::format("identity   {}\n", format_identity(document["identity"]));
  text += fmt::format("tcp        interfaces: {}\n", format_interfaces(tcp["interfaces"]));
  text += fmt::format("           route to {}: {}; {}\n", document["identity"].value("master", "other hosts"),
                      format_interface(tcp["selected_interface"]),
                      override_text.empty() ? "TACIT_SOCKET_IFNAME is not set" : override_text);
  text += fmt::format("           secret: {}\n", format_secret(tcp["secret"]));
  text += fmt::format("mpi        {}\n", mpi);
  return text + fmt::format("programs   {}\n", format_programs(document["programs"]));
}

nlohmann::ordered_json libraries() {
  return {{"fmt", fmt::format("{}.{}.{}", FMT_VERSION / 10000, FMT_VERSION / 100 % 100, FMT_VERSION % 100)},
          {"eigen", fmt::format("{}.{}.{}", EIGEN_WORLD_VERSION, EIGEN_MAJOR_VERSION, EIGEN_MINOR_VERSION)},
          {"nlohmann-json", fmt::format("{}.{}.{}", NLOHMANN_JSON_VERSION_MAJOR, NLOHMANN_JSON_VERSION_MINOR,
                                        NLOHMANN_JSON_VERSION_PATCH)},
          {"cli11", CLI11_VERSION}};
}

void execute(bool as_json) {
  const auto host = query_host_info();
  const auto text = [&](const char* key) { return host[key].get<std::string>(); };
  const auto versions = libraries();
  const auto network = network_document(process_environment());
  if (as_json) {
    auto document = host;
    document["backends"] = backends().names();
    document["libraries"] = versions;
    document["model_library"] = model_library();
    document["model_library_error"] = model_library_warning();
    document["network"] = network;
    return fmt::print("{}\n", dump_json(document, 2));
  }
  fmt::print("tacit      {}, built with {}\n", text("version"), text("compiler"));
  fmt::print("system     {}\n", text("system"));
  fmt::print("processor  {}, {} usable cores, SIMD {}\n", text("processor"), host["cores"].get<int>(),
             text("simd"));
  fmt::print("memory     {:.1f} GB, huge pages: {}{}\n", host["memory_bytes"].get<double>() / 1e9,
             text("huge_pages"),
             text("huge_pages") == "never" ? " (large models run faster with madvise or always)" : "");
  fmt::print("backends   {}{}\n", fmt::join(backends().names(), ", "),
             has_mpi() ? "" : " (mpi is not built in)");
  fmt::print("models     {}\n", model_library());
  if (const std::string error = model_library_warning(); !error.empty()) fmt::print("           {}\n", error);
  fmt::print("{}", network_text(network));
  std::string list;
  for (const auto& [name, version] : versions.items()) {
    list += fmt::format("{}{} {}", list.empty() ? "" : ", ", name, version.get<std::string>());
  }
  fmt::print("libraries  {}\n", list);
}

}  // namespace

Command doctor_command(CLI::App& program) {
  CLI::App* app = program.add_subcommand("doctor", "Show the build configuration and check this machine");
  auto as_json = std::make_shared<bool>(false);
  app->add_flag("--json", *as_json, "Print the result as JSON");
  return {app, [as_json] { execute(*as_json); }};
}

}  // namespace tacit::cli
