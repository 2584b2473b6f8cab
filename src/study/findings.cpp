#include "study/findings.h"

#include <nlohmann/json.hpp>

#include "base/error.h"
#include "session/json.h"

namespace tacit::study {
namespace {

constexpr const char* name = "findings.jsonl";
constexpr int format_version = 2;

}  // namespace

Findings::Findings(const std::filesystem::path& folder)
    : file_(folder / name, [this, &folder](const std::string& line) {
        const auto json = nlohmann::ordered_json::parse(line, nullptr, false);
        if (!json.is_object() || !json.contains("key")) return false;
        const auto version = json.value("format_version", nlohmann::ordered_json(1));
        if (version != format_version) {
          fail("{} has format version {}, but this version of tacit reads version {}; use --force to start over",
               (folder / name).string(), text_of(version), format_version);
        }
        if (!json.contains("result")) return false;
        known_[json["key"].get<std::string>()] = json["result"].dump();
        return true;
      }) {}

bool Findings::left_in(const std::filesystem::path& folder) {
  return std::filesystem::exists(folder / (std::string(name) + ".partial"));
}

void Findings::forget(const std::filesystem::path& folder) {
  std::error_code ignored;  // the files may not exist
  for (const char* end : {"", ".partial"})
    std::filesystem::remove(folder / (std::string(name) + end), ignored);
}

nlohmann::ordered_json Findings::look_up(const std::string& key, const Find& find) {
  const auto known = known_.find(key);
  if (known != known_.end()) return nlohmann::ordered_json::parse(known->second);
  nlohmann::ordered_json found = find();
  if (!found.is_null()) {
    file_.write(text_of({{"format_version", format_version}, {"key", key}, {"result", found}}) + '\n');
  }
  return found;
}

}  // namespace tacit::study
