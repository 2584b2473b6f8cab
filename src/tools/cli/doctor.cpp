#include <fmt/format.h>
#include <fmt/ranges.h>
#include <unistd.h>

#include <Eigen/Core>
#include <sstream>

#include "backends/backend.h"
#include "backends/interface.h"
#include "backends/tcp/network/secret.h"
#include "base/error.h"
#include "cli/command.h"
#include "cli/output.h"
#include "files/host.h"
#include "files/json.h"
#include "models/model.h"
#include "simulator/backends.h"

namespace tacit::cli {
namespace {

struct DoctorFlags {
  bool json = false;
};

// The result of a check, in both output formats.
struct Diagnosis {
  Json json;
  std::string text;

  // Appends an item to the comma-separated text.
  void append(const std::string& item) { text += (text.empty() ? "" : ", ") + item; }
};

template <class Check>
Diagnosis result_or_error(const Check& check) {
  try {
    return check();
  } catch (const RuntimeError& error) {
    return {Json{{"error", error.what()}}, error.what()};
  }
}

Diagnosis check_identity() {
  const Identity identity = resolve_identity({}, process_environment(), true);
  Json json{{"launcher", identity.launcher}, {"rank", identity.rank}, {"size", identity.size}};
  json["local_rank"] = identity.local_rank;
  json["local_size"] = identity.local_size;
  std::string text = fmt::format("{}: rank {} of {}", identity.launcher, identity.rank, identity.size);
  if (identity.size != 1) {
    json["master"] = identity.master;
    json["port"] = identity.port;
    json["port_taken"] = identity.port_taken;
    json["job"] = identity.job;
    text += fmt::format(", rank 0 at {} port {}{}", identity.master, identity.port,
                        identity.port_taken ? " or a following port" : "");
  }
  return {json, identity.launcher.empty() ? "no launcher detected (single process)" : text};
}

Diagnosis describe_interface(const Interface& interface) {
  return {Json{{"name", interface.name}, {"address", interface.address}, {"loopback", interface.loopback}},
          fmt::format("{} ({})", interface.name, interface.address)};
}

Diagnosis check_interfaces() {
  Diagnosis all{Json::array(), ""};
  for (const Interface& interface : list_interfaces()) {
    const Diagnosis diagnosis = describe_interface(interface);
    all.json.push_back(diagnosis.json);
    all.append(diagnosis.text);
  }
  return all;
}

std::string interface_override() {
  for (const char* name : interface_variables) {
    const auto value = process_environment()(name);
    if (value && !value->empty()) return fmt::format("{}={}", name, *value);
  }
  return "";
}

Diagnosis check_secret() {
  const Environment environment = process_environment();
  if (!tcp::find_secret(environment).provided) {
    return {Json{{"configured", false}, {"source", ""}},
            fmt::format("none (not needed on a single machine); tacit launch generates one, otherwise {}",
                        tcp::secret_hint)};
  }
  const std::string source =
      environment("TACIT_SECRET").value_or("").empty() ? "TACIT_SECRET_FILE" : "TACIT_SECRET";
  return {Json{{"configured", true}, {"source", source}}, "from " + source};
}

// Returns the path of a program, or an empty string if it is not on PATH.
std::string find_program(const std::string& name) {
  std::istringstream directories(process_environment()("PATH").value_or(""));
  for (std::string directory; std::getline(directories, directory, ':');) {
    std::string candidate = fmt::format("{}/{}", directory.empty() ? "." : directory, name);
    if (access(candidate.c_str(), X_OK) == 0) return candidate;
  }
  return "";
}

// Describes how this machine and the current environment would run a multi-process job. Does not initialize
// MPI or send anything. Problems are reported under the key "error".
Diagnosis check_network() {
  const Diagnosis identity = result_or_error(check_identity), interfaces = result_or_error(check_interfaces);
  const Diagnosis route = result_or_error([&] {
    const std::string master = identity.json.value("master", "");
    return describe_interface(master.empty() ? choose_external_interface("") : choose_interface("", master));
  });
  const Diagnosis secret = result_or_error(check_secret);
  const std::string forced = interface_override();
  Diagnosis programs;
  for (const char* name : {"ssh", "mpirun", "srun", "torchrun"}) {
    const std::string path = find_program(name);
    programs.json[name] = path;
    programs.append(fmt::format("{} {}", name, path.empty() ? "not found" : path));
  }
  const Json tcp{{"interfaces", interfaces.json},
                 {"selected_interface", route.json},
                 {"interface_override", forced},
                 {"secret", secret.json}};
  const char* no_mpi = "not built in: install libopenmpi-dev or libmpich-dev, then reconfigure and rebuild";
  std::string text = fmt::format("identity   {}\n", identity.text);
  text += fmt::format("tcp        interfaces: {}\n", interfaces.text);
  text += fmt::format("           route to {}: {}; {}\n", identity.json.value("master", "other hosts"),
                      route.text, forced.empty() ? "TACIT_SOCKET_IFNAME is not set" : forced);
  text += fmt::format("           secret: {}\n", secret.text);
  text += fmt::format("mpi        {}\n", has_mpi() ? "built in" : no_mpi);
  text += fmt::format("programs   {}\n", programs.text);
  return {Json{{"identity", identity.json},
               {"tcp", tcp},
               {"mpi", {{"built_in", has_mpi()}}},
               {"programs", programs.json}},
          text};
}

Json library_versions() {
  return {{"fmt", fmt::format("{}.{}.{}", FMT_VERSION / 10000, FMT_VERSION / 100 % 100, FMT_VERSION % 100)},
          {"eigen", fmt::format("{}.{}.{}", EIGEN_WORLD_VERSION, EIGEN_MAJOR_VERSION, EIGEN_MINOR_VERSION)},
          {"nlohmann-json", fmt::format("{}.{}.{}", NLOHMANN_JSON_VERSION_MAJOR, NLOHMANN_JSON_VERSION_MINOR,
                                        NLOHMANN_JSON_VERSION_PATCH)},
          {"cli11", CLI11_VERSION}};
}

void execute(const DoctorFlags& flags) {
  const auto host = query_host_info();
  const auto text = [&](const char* key) { return host[key].get<std::string>(); };
  const Diagnosis network = check_network();
  if (flags.json) {
    auto document = host;
    document["backends"] = backends().names();
    document["libraries"] = library_versions();
    document["model_library"] = model_library();
    document["model_library_error"] = model_library_warning();
    document["network"] = network.json;
    return print_json(document);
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
  fmt::print("models     {}\n", has_model_library()
                                    ? model_library()
                                    : "LibTorch is not loaded (see --json); PyTorch scripts do not need it");
  if (const std::string error = model_library_warning(); !error.empty()) fmt::print("           {}\n", error);
  fmt::print("{}", network.text);
  Diagnosis libraries{library_versions(), ""};
  for (const auto& [name, version] : libraries.json.items())
    libraries.append(name + " " + version.get<std::string>());
  fmt::print("libraries  {}\n", libraries.text);
}

}  // namespace

void add_doctor_command(CLI::App& program) {
  auto [app, flags] = add_command<DoctorFlags>(
      program, "doctor", "Show the build configuration and check this machine", execute);
  app.add_flag("--json", flags.json, "Print the result as JSON");
}

}  // namespace tacit::cli
