#include <fmt/format.h>
#include <fmt/ranges.h>
#include <unistd.h>

#include <CLI/CLI.hpp>
#include <Eigen/Core>
#include <nlohmann/json.hpp>
#include <sstream>

#include "base/error.h"
#include "cli/command.h"
#include "network/network.h"
#include "session/json.h"
#include "world/interface.h"
#include "world/tcp/secret.h"
#include "world/world.h"

namespace tacit::cli {
namespace {

using Json = nlohmann::ordered_json;

template <class Look>
Json found_or_error(const Look& look) {
  try {
    return look();
  } catch (const Error& error) {
    return {{"error", error.what()}};
  }
}

Json json_of(const Interface& one) {
  return {{"name", one.name}, {"address", one.address}, {"loopback", one.loopback}};
}

Json json_of(const Identity& who) {
  Json document{{"launcher", who.family}, {"rank", who.rank}, {"size", who.size}};
  document["local_rank"] = who.local_rank;
  document["local_size"] = who.local_size;
  if (who.size == 1) return document;
  document["master"] = who.master;
  document["port"] = who.port;
  document["port_taken"] = who.port_taken;
  document["job"] = who.job;
  return document;
}

Json all_interfaces() {
  Json list = Json::array();
  for (const Interface& one : interfaces()) list.push_back(json_of(one));
  return list;
}

std::string wish_in_force(const Environment& environment) {
  for (const char* name : interface_variables) {
    const auto value = environment(name);
    if (value && !value->empty()) return fmt::format("{}={}", name, *value);
  }
  return "";
}

Json secret_of(const Environment& environment) {
  const bool given = tcp::find_secret(environment).given;
  const auto text = environment("TACIT_SECRET");
  const char* variable = text && !text->empty() ? "TACIT_SECRET" : "TACIT_SECRET_FILE";
  return {{"configured", given}, {"source", given ? variable : ""}};
}

// Returns the path of a program, or an empty string if it is not on PATH.
std::string program(const Environment& environment, const std::string& name) {
  std::istringstream folders(environment("PATH").value_or(""));
  for (std::string folder; std::getline(folders, folder, ':');) {
    std::string path = fmt::format("{}/{}", folder.empty() ? "." : folder, name);
    if (access(path.c_str(), X_OK) == 0) return path;
  }
  return "";
}

std::string text_of_identity(const Json& who) {
  if (who.contains("error")) return who["error"];
  const std::string family = who["launcher"];
  if (family.empty()) return "no launcher detected (single process)";
  const int rank = who["rank"], size = who["size"];
  std::string said = fmt::format("{}: rank {} of {}", family, rank, size);
  if (size == 1) return said;
  return fmt::format("{}, rank 0 at {} port {}{}", said, who["master"].get<std::string>(),
                     who["port"].get<int>(), who["port_taken"].get<bool>() ? " or a following port" : "");
}

std::string text_of_secret(const Json& secret) {
  if (secret.contains("error")) return secret["error"];
  if (secret["configured"]) return fmt::format("from {}", secret["source"].get<std::string>());
  return fmt::format("none (not needed on a single machine); tacit launch generates one, otherwise {}",
                     tcp::how_to_make_a_secret);
}

std::string text_of_interface(const Json& one) {
  if (one.contains("error")) return one["error"];
  return fmt::format("{} ({})", one["name"].get<std::string>(), one["address"].get<std::string>());
}

std::string listed(const Json& list) {
  if (list.is_object()) return text_of_interface(list);
  std::string text;
  for (const Json& one : list) text += (text.empty() ? "" : ", ") + text_of_interface(one);
  return text;
}

std::string text_of_programs(const Json& programs) {
  std::string text;
  for (const auto& [name, path] : programs.items()) {
    const std::string where = path.get<std::string>();
    text += fmt::format("{}{} {}", text.empty() ? "" : ", ", name, where.empty() ? "not found" : where);
  }
  return text;
}

// Describes how this machine and the current environment would run a multi-process job. Does not initialize
// MPI or send anything. Problems are reported under the key "error".
Json network_document(const Environment& environment) {
  const Json who = found_or_error([&] { return json_of(identify({}, environment, true)); });
  const std::string master = who.value("master", "");
  Json tcp{{"interfaces", found_or_error(all_interfaces)}};
  tcp["selected_interface"] = found_or_error([&] {
    return json_of(master.empty() ? choose_outward("", environment)
                                  : choose_interface("", master, environment));
  });
  tcp["interface_override"] = wish_in_force(environment);
  tcp["secret"] = found_or_error([&] { return secret_of(environment); });
  Json document{{"identity", who}, {"tcp", tcp}, {"mpi", {{"built_in", has_mpi()}}}};
  for (const char* name : {"ssh", "mpirun", "srun", "torchrun"}) {
    document["programs"][name] = program(environment, name);
  }
  return document;
}

// Formats the result of network_document() for the terminal.
std::string network_text(const Json& document) {
  const Json& tcp = document["tcp"];
  const std::string wish = tcp["interface_override"];
  const char* mpi = document["mpi"]["built_in"]
                        ? "built in"
                        : "not built in: install libopenmpi-dev or libmpich-dev, then reconfigure and rebuild";
  std::string text = fmt::format("identity   {}\n", text_of_identity(document["identity"]));
  text += fmt::format("tcp        interfaces: {}\n", listed(tcp["interfaces"]));
  text += fmt::format("           route to {}: {}; {}\n", document["identity"].value("master", "other hosts"),
                      text_of_interface(tcp["selected_interface"]), wish.empty() ? "TACIT_SOCKET_IFNAME is not set" : wish);
  text += fmt::format("           secret: {}\n", text_of_secret(tcp["secret"]));
  text += fmt::format("mpi        {}\n", mpi);
  return text + fmt::format("programs   {}\n", text_of_programs(document["programs"]));
}

nlohmann::ordered_json libraries() {
  return {{"fmt", fmt::format("{}.{}.{}", FMT_VERSION / 10000, FMT_VERSION / 100 % 100, FMT_VERSION % 100)},
          {"eigen", fmt::format("{}.{}.{}", EIGEN_WORLD_VERSION, EIGEN_MAJOR_VERSION, EIGEN_MINOR_VERSION)},
          {"nlohmann-json", fmt::format("{}.{}.{}", NLOHMANN_JSON_VERSION_MAJOR, NLOHMANN_JSON_VERSION_MINOR,
                                        NLOHMANN_JSON_VERSION_PATCH)},
          {"cli11", CLI11_VERSION}};
}

void work(bool as_json) {
  const Host host = this_host();
  const auto found = libraries();
  const auto network = network_document(process_environment());
  if (as_json) {
    auto document = json_of(host);
    document["backends"] = worlds().names();
    document["libraries"] = found;
    document["model_library"] = network_library();
    document["model_library_error"] = network_fault();
    document["network"] = network;
    return fmt::print("{}\n", text_of(document, 2));
  }
  fmt::print("tacit      {}, built with {}\n", host.version, host.compiler);
  fmt::print("system     {}\n", host.system);
  fmt::print("processor  {}, {} usable cores, SIMD {}\n", host.processor, host.cores, host.simd);
  fmt::print("memory     {:.1f} GB, huge pages: {}{}\n", static_cast<double>(host.memory_bytes) / 1e9,
             host.huge_pages,
             host.huge_pages == "never" ? " (large models run faster with madvise or always)" : "");
  fmt::print("backends   {}\n", fmt::join(worlds().names(), ", "));
  fmt::print("models     {}\n", network_library());
  if (const std::string fault = network_fault(); !fault.empty()) fmt::print("           {}\n", fault);
  fmt::print("{}", network_text(network));
  std::string list;
  for (const auto& [name, version] : found.items()) {
    list += fmt::format("{}{} {}", list.empty() ? "" : ", ", name, version.get<std::string>());
  }
  fmt::print("libraries  {}\n", list);
}

}  // namespace

Command doctor_command(CLI::App& program) {
  CLI::App* app = program.add_subcommand("doctor", "Show the build configuration and check this machine");
  auto as_json = std::make_shared<bool>(false);
  app->add_flag("--json", *as_json, "Print the result as JSON");
  return {app, [as_json] { work(*as_json); }};
}

}  // namespace tacit::cli
