// JSON serialization of runs, used for both files and standard output. Unmeasured values are omitted.
#pragma once

#include <nlohmann/json_fwd.hpp>

#include "session/host.h"
#include "session/sample.h"

namespace tacit {

// The "format_version" in the first record of run.jsonl. Files without that key are version 1.
inline constexpr int run_format_version = 2;
// Throws Error unless `first_record`, read from the file `path`, has the current format version.
void check_run_format(const nlohmann::ordered_json& first_record, const std::string& path);

nlohmann::ordered_json json_of(const Host& host);
nlohmann::ordered_json json_of(const Recipe& recipe);
nlohmann::ordered_json json_of(const RunInfo& info);
nlohmann::ordered_json json_of(const Sample& sample);
Sample sample_of(const nlohmann::ordered_json& json);
nlohmann::ordered_json json_of(const PeriodChange& change);
nlohmann::ordered_json json_of(const MemberChange& change);
nlohmann::ordered_json json_of(const Spent& spent);
// The fields of the final log record are nested under "last".
nlohmann::ordered_json json_of(const Summary& summary);

// Serializes to one line, or with the given indentation. Replaces invalid UTF-8, which names may contain.
std::string text_of(const nlohmann::ordered_json& document, int indent = -1);

// Sets `key` unless the value is NaN or infinite, which JSON cannot represent.
void put(nlohmann::ordered_json& object, const char* key, double value);

const char* name_of(Ending ending);

}  // namespace tacit
