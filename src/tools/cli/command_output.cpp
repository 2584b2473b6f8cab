#include "cli/command_output.h"

#include <fmt/core.h>

#include <cstdio>
#include <nlohmann/json.hpp>

#include "report/page.h"
#include "session/atomic_file.h"
#include "session/json.h"

namespace tacit::cli {

void CommandOutput::print(const std::string& text) const {
  if (silent_) return;
  fmt::print("{}\n", text);
  std::fflush(stdout);  // the next output may be minutes away
}

void CommandOutput::add_heading(const std::string& text) {
  print(text + "\n");
  body_ += fmt::format("<h2>{}</h2>\n", escape_html(text));
}

void CommandOutput::add_text(const std::string& text) {
  print(text);
  body_ += fmt::format("<p>{}</p>\n", escape_html(text));
}

void CommandOutput::add_table(const Table& table) {
  print(tacit::print(table));
  body_ += html_table(table, "");
}

void CommandOutput::add_chart(const Chart& chart) {
  charts_ += chart_section(to_chart_set(chart), chart.title);
}

void CommandOutput::finish(const std::filesystem::path& directory, nlohmann::ordered_json document) {
  document["output_dir"] = directory.string();
  const std::string text = dump_json(document, 2) + '\n';
  write_file(directory / "summary.json", text);
  const std::string add_heading = fmt::format("<header><h1>{}</h1></header>\n", escape_html(title_));
  write_file(directory / "report.html",
             html_page(title_, add_heading + charts_ + "<section>\n" + body_ + "</section>\n"));
  if (silent_) return fmt::print("{}", text);
  fmt::print("results: {0}, report: {0}/report.html\n", directory.string());
}

}  // namespace tacit::cli
