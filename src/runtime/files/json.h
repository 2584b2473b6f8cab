// JSON serialization of runs, used for both files and standard output. Unmeasured values are omitted.
#pragma once

#include <nlohmann/json_fwd.hpp>

#include "files/log_record.h"

namespace tacit {

// The "format_version" in the first record of run.jsonl. Files without that key are version 1.
inline constexpr int run_format_version = 2;
// Throws RuntimeError unless `first_record`, read from the file `path`, has the current format version.
void check_run_format(const nlohmann::ordered_json& first_record, const std::string& path);

nlohmann::ordered_json to_json_value(const RunInfo& info);
nlohmann::ordered_json to_json_value(const LogRecord& record);
nlohmann::ordered_json to_json_value(const PeriodChange& change);
nlohmann::ordered_json to_json_value(const MembershipChange& change);
nlohmann::ordered_json to_json_value(const RankStats& stats);
// The fields of the final log record are nested under "last".
nlohmann::ordered_json to_json_value(const Summary& summary);

// Serializes to one line, or with the given indentation. Replaces invalid UTF-8, which names may contain.
std::string dump_json(const nlohmann::ordered_json& document, int indent = -1);

// Sets `key` unless the value is NaN or infinite, which JSON cannot represent.
void set_if_finite(nlohmann::ordered_json& object, const char* key, double value);

const char* name_of(StopReason reason);

// Reverses to_json_value(). Missing metrics are NaN, or 0 if they are integers.
LogRecord parse_log_record(const nlohmann::ordered_json& json);

}  // namespace tacit
