// Collects a command's output, which is printed to the terminal and also written as an HTML report.
#pragma once

#include <filesystem>
#include <nlohmann/json_fwd.hpp>
#include <string>

#include "report/chart.h"
#include "runner/table.h"

namespace tacit::cli {

class CommandOutput {
 public:
  // If `silent` is set, only the final JSON document is printed.
  CommandOutput(std::string title, bool silent) : title_(std::move(title)), silent_(silent) {}

  void add_heading(const std::string& text);
  void add_text(const std::string& text);
  void add_table(const Table& table);
  // Adds a chart to the HTML report only.
  void add_chart(const Chart& chart);

  // Writes summary.json and report.html, then prints their location or, if silent, the JSON document.
  void finish(const std::filesystem::path& directory, nlohmann::ordered_json document);

 private:
  void print(const std::string& text) const;

  std::string title_, charts_, body_;
  bool silent_;
};

}  // namespace tacit::cli
