// What a command prints, which becomes a page as well.
#pragma once

#include <filesystem>
#include <nlohmann/json_fwd.hpp>
#include <string>

#include "report/chart.h"
#include "runner/table.h"

namespace tacit::cli {

class Account {
 public:
  // `silent`: nothing is printed but the document at the end.
  Account(std::string title, bool silent) : title_(std::move(title)), silent_(silent) {}

  void head(const std::string& text);
  void say(const std::string& text);
  void show(const Table& table);
  // On the page alone.
  void draw(const Chart& chart);

  // Writes summary.json and report.html and says where they are, or prints the document.
  void finish(const std::filesystem::path& folder, nlohmann::ordered_json document);

 private:
  void print(const std::string& text) const;

  std::string title_, charts_, body_;
  bool silent_;
};

}  // namespace tacit::cli
