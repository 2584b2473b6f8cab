#include "cli/account.h"

#include <fmt/core.h>

#include <cstdio>
#include <nlohmann/json.hpp>

#include "report/page.h"
#include "session/draft.h"
#include "session/json.h"

namespace tacit::cli {

void Account::print(const std::string& text) const {
  if (silent_) return;
  fmt::print("{}\n", text);
  std::fflush(stdout);  // the next output may be minutes away
}

void Account::head(const std::string& text) {
  print(text + "\n");
  body_ += fmt::format("<h2>{}</h2>\n", escaped(text));
}

void Account::say(const std::string& text) {
  print(text);
  body_ += fmt::format("<p>{}</p>\n", escaped(text));
}

void Account::show(const Table& table) {
  print(tacit::print(table));
  body_ += html_table(table, "");
}

void Account::draw(const Chart& chart) {
  charts_ += chart_section(sheet_of(chart), chart.title);
}

void Account::finish(const std::filesystem::path& folder, nlohmann::ordered_json document) {
  document["output_dir"] = folder.string();
  const std::string text = text_of(document, 2) + '\n';
  write_file(folder / "summary.json", text);
  const std::string head = fmt::format("<header><h1>{}</h1></header>\n", escaped(title_));
  write_file(folder / "report.html",
             html_page(title_, head + charts_ + "<section>\n" + body_ + "</section>\n"));
  if (silent_) return fmt::print("{}", text);
  fmt::print("results: {0}, report: {0}/report.html\n", folder.string());
}

}  // namespace tacit::cli
