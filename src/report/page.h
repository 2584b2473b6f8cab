// Pages: one file that needs no other, reads without scripts, and comes alive with them.
#pragma once

#include <string>
#include <string_view>

#include "report/sheet.h"
#include "runner/table.h"

namespace tacit {

// Text within HTML or an attribute; bytes that are no UTF-8 are replaced.
std::string escaped(std::string_view text);
// A string for a script within HTML, in quotes.
std::string script_text(std::string_view text);

// With columns that a reader can sort by.
std::string html_table(const Table& table, std::string_view caption);

enum class Follows : unsigned char { nothing, a_run };  // a page that follows a run asks its server for news

// `body` is HTML, the title is text.
std::string html_page(const std::string& title, const std::string& body, Follows follows = Follows::nothing);

// The charts of a sheet with their legend and the numbers that the page's script draws them from.
std::string chart_section(const Sheet& sheet, const std::string& title);

// The style and the script of pages, which travel inside the program.
std::string_view page_style();
std::string_view page_script();

}  // namespace tacit
