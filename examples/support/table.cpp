// SPDX-License-Identifier: Apache-2.0
#include "support/table.hpp"

#include <algorithm>
#include <format>
#include <ranges>

#include "support/chart.hpp"

namespace support {
namespace {

// The first column is the rows' names. Before a number may be a sign, a bracket or a limit.
bool has_numbers(table const& t, std::size_t column) {
  return column > 0 && std::ranges::any_of(t.rows, [&](auto const& row) {
           auto const first = row[column].find_first_not_of("+-(<> ");
           return first != std::string::npos && row[column][first] >= '0' &&
                  row[column][first] <= '9';
         });
}

}  // namespace

std::string text(table const& t) {
  std::vector<std::size_t> widths;
  for (auto const& column : t.columns) widths.push_back(column.size());
  for (auto const& row : t.rows) {
    for (std::size_t i = 0; i < row.size(); ++i) widths[i] = std::max(widths[i], row[i].size());
  }
  std::string out = t.caption + '\n';
  auto const add = [&](std::vector<std::string> const& row) {
    std::string line;
    for (std::size_t i = 0; i < row.size(); ++i) {
      std::string const space(widths[i] - row[i].size(), ' ');
      line += "  " + (has_numbers(t, i) ? space + row[i] : row[i] + space);
    }
    out += line.substr(0, line.find_last_not_of(' ') + 1) + '\n';
  };
  add(t.columns);
  for (auto const& row : t.rows) add(row);
  return out;
}

std::string html(table const& t) {
  std::string out =
      std::format("<h2>{}</h2>\n<div class=\"scroll\"><table><thead><tr>", escape_html(t.caption));
  auto const add = [&](char const* tag, std::size_t i, std::string const& cell) {
    auto const* style = i == 0 || has_numbers(t, i) ? "" : " style=\"text-align: left\"";
    out += std::format("<{0}{1}>{2}</{0}>", tag, style, escape_html(cell));
  };
  for (std::size_t i = 0; i < t.columns.size(); ++i) add("th", i, t.columns[i]);
  out += "</tr></thead><tbody>\n";
  for (auto const& row : t.rows) {
    out += "<tr>";
    for (std::size_t i = 0; i < row.size(); ++i) add(i == 0 ? "th" : "td", i, row[i]);
    out += "</tr>\n";
  }
  return out + "</tbody></table></div>\n";
}

std::string csv(table const& t) {
  std::string out;
  auto const add = [&](std::vector<std::string> const& row) {
    out += (row | std::views::join_with(',') | std::ranges::to<std::string>()) + '\n';
  };
  add(t.columns);
  for (auto const& row : t.rows) add(row);
  return out;
}

}  // namespace support
