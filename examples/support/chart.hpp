// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Line charts as inline SVG, and the page around them.

#include <cstddef>
#include <string>
#include <vector>

namespace support {

struct point {
  double x = 0, y = 0;
};

struct series {
  std::string label;  //!< The legend lists each label once.
  std::size_t colour = 0;
  std::vector<point> line = {};
  std::vector<point> dots = {};  //!< markers on top of the line, with their values as tooltips
};

struct chart {
  std::string title = {}, x_label = {}, y_label = {}, note = {};
  bool log_x = false;
  std::vector<series> curves = {};
  //! The first tenth of a curve may leave the picture: losses start high.
  bool clip_start = false;
};

//! A curve of noisy values, such as the losses of single steps: smoothed over about a fiftieth of
//! them and thinned to a few hundred points.
[[nodiscard]] std::vector<point> smooth(std::vector<point> const& points);

//! A <figure> with the SVG and its legend.
[[nodiscard]] std::string figure_html(chart const& c);

//! A page that needs no other file.
struct page {
  std::string program, heading;
  std::string body;     //!< HTML
  std::string command;  //!< as typed
};
[[nodiscard]] std::string html(page const& p);

//! `text` with the characters that mean something in HTML escaped.
[[nodiscard]] std::string escape_html(std::string const& text);

}  // namespace support
