// Builds self-contained HTML pages that are readable without JavaScript and interactive with it.
#pragma once

#include <string>
#include <string_view>

#include "report/chart_set.h"
#include "runner/table.h"

namespace tacit {

// Escapes text for HTML content or attributes, replacing invalid UTF-8.
std::string escape_html(std::string_view text);
// Returns a quoted string literal that is safe inside a <script> element.
std::string script_literal(std::string_view text);

// Returns a table with sortable columns.
std::string html_table(const Table& table, std::string_view caption);

enum class PageMode : unsigned char { standalone, live };  // a live page subscribes to server updates

// `body` is HTML; `title` is plain text.
std::string html_page(const std::string& title, const std::string& body,
                      PageMode mode = PageMode::standalone);

// Returns the charts of a set, with their legend and the data for the page's script.
std::string chart_section(const ChartSet& charts, const std::string& title);

// Return the CSS and JavaScript embedded in the binary.
std::string_view page_style();
std::string_view page_script();

}  // namespace tacit
