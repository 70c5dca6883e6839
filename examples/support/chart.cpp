// SPDX-License-Identifier: Apache-2.0
#include "support/chart.hpp"

#include <sys/utsname.h>

#include <algorithm>
#include <cmath>
#include <format>
#include <iterator>
#include <string_view>
#include <thread>

namespace support {
namespace {

constexpr std::string_view style = R"css(
:root { color-scheme: light dark; --page: #fcfcfb; --ink: #1b1f24; --soft: #5b6470;
  --rule: #d9dde2; --series-0: #5b6470; --series-1: #0b62c4; --series-2: #c2410c;
  --series-3: #0f7b4f; --series-4: #9333a8; --series-5: #a16207; --series-6: #be123c; }
@media (prefers-color-scheme: dark) { :root { --page: #14171b; --ink: #e6e9ed; --soft: #9aa4b0;
  --rule: #353c45; --series-0: #a6b0bc; --series-1: #6cb0ff; --series-2: #ff9f5a;
  --series-3: #5fd39c; --series-4: #d98bea; --series-5: #e0b050; --series-6: #ff7d92; } }
body { margin: 2rem auto; padding: 0 1.25rem; max-width: 62rem; background: var(--page);
  color: var(--ink); font: 16px/1.5 system-ui, sans-serif; }
h2, figcaption { font-size: 1.1rem; font-weight: 600; margin: 2rem 0 .4rem; }
pre { white-space: pre-wrap; overflow-wrap: anywhere; }
.scroll { overflow-x: auto; }
table { border-collapse: collapse; font-size: .88rem; font-variant-numeric: tabular-nums; }
th, td { padding: .3rem .6rem; text-align: right; white-space: nowrap; font-weight: 400;
  border-bottom: 1px solid var(--rule); }
thead th, .note { color: var(--soft); }
th:first-child { text-align: left; padding-left: 0; }
figure { margin: 0; }
svg { display: block; width: 100%; height: auto; }
svg text { fill: var(--soft); font: 12px system-ui, sans-serif; }
.grid { stroke: var(--rule); fill: none; }
.curve { fill: none; stroke: var(--c); stroke-width: 1.8; stroke-linejoin: round; }
.dot { fill: var(--c); }
.legend span { margin-right: 1.6rem; white-space: nowrap; }
.legend span::before { content: ""; display: inline-block; width: 1.3rem; height: 3px;
  margin-right: .45rem; vertical-align: middle; background: var(--c); }
.note { font-size: .88rem; }
)css";

constexpr double width = 760, height = 360;
constexpr double left = 64, right = 16, top = 14, bottom = 48;

// Values between `low` and `high` mapped to pixels between `from` and `to`.
struct axis {
  double low = HUGE_VAL, high = -HUGE_VAL;
  double from = 0, to = 0;
  bool log = false;

  void include(double value) {
    if (!std::isfinite(value)) return;
    low = std::min(low, value);
    high = std::max(high, value);
  }
  // Gives an axis without any length one, and `margin` of its length at both ends.
  void widen(double margin) {
    if (low > high) low = high = 1;
    if (high - low <= 1e-9 * std::abs(high)) {
      low = log ? low / 2 : low - 0.5;
      high = log ? high * 2 : high + 0.5;
    }
    auto const more = margin * (high - low);
    low = low >= 0 ? std::max(0.0, low - more) : low - more;
    high += more;
  }
  [[nodiscard]] double pixel(double value) const {
    double const at =
        log ? std::log(value / low) / std::log(high / low) : (value - low) / (high - low);
    return from + at * (to - from);
  }
  // 1, 2 or 5 times powers of ten: evenly spaced, or all of them on a logarithmic axis.
  [[nodiscard]] std::vector<double> ticks() const {
    std::vector<double> at;
    if (log) {
      for (auto power = std::pow(10, std::floor(std::log10(low))); power <= high; power *= 10) {
        for (double const factor : {1.0, 2.0, 5.0}) {
          bool const wanted = factor == 1 || high < 300 * low;
          auto const value = factor * power;
          if (wanted && value >= low && value <= high) at.push_back(value);
        }
      }
      return at;
    }
    auto const least = (high - low) / 9;
    auto step = std::pow(10, std::floor(std::log10(least)));
    for (double const factor : {2.0, 2.5, 2.0}) step *= step < least ? factor : 1;
    for (auto k = std::ceil(low / step); k * step <= high; ++k) at.push_back(k * step);
    return at;
  }
};

// 1500 -> "1.5 k", 2e6 -> "2 M"
std::string short_number(double value) {
  static constexpr std::pair<double, char const*> units[] = {
      {1e12, " T"}, {1e9, " G"}, {1e6, " M"}, {1e3, " k"}};
  for (auto const& [size, unit] : units) {
    if (std::abs(value) >= size) return std::format("{:.4g}{}", value / size, unit);
  }
  return std::format("{:.4g}", std::abs(value) < 1e-12 ? 0.0 : value);
}

template <class Out>
void draw_axes(Out to, chart const& c, axis const& x, axis const& y) {
  for (double const value : x.ticks()) {
    std::format_to(to,
                   R"(<path class="grid" d="M{0:.1f} {1}V{2}"/>)"
                   R"(<text x="{0:.1f}" y="{3}" text-anchor="middle">{4}</text>)",
                   x.pixel(value), top, height - bottom, height - bottom + 17, short_number(value));
  }
  for (double const value : y.ticks()) {
    std::format_to(to,
                   R"(<path class="grid" d="M{1} {0:.1f}H{2}"/>)"
                   R"(<text x="{3}" y="{0:.1f}" dy="4" text-anchor="end">{4}</text>)",
                   y.pixel(value), left, width - right, left - 8, short_number(value));
  }
  std::format_to(to, R"(<text x="{}" y="{}" text-anchor="middle">{}</text>)",
                 (left + width - right) / 2, height - 8, escape_html(c.x_label));
  std::format_to(
      to, R"svg(<text transform="translate(15 {}) rotate(-90)" text-anchor="middle">{}</text>)svg",
      (top + height - bottom) / 2, escape_html(c.y_label));
}

template <class Out>
void draw_curve(Out to, series const& s, axis const& x, axis const& y) {
  std::format_to(to, R"svg(<g style="--c:var(--series-{})"><path class="curve" d=")svg",
                 s.colour % 7);
  char command = 'M';
  for (auto const& p : s.line) {
    if (!std::isfinite(p.y)) continue;
    std::format_to(to, "{}{:.1f} {:.1f}", command, x.pixel(p.x), y.pixel(p.y));
    command = 'L';
  }
  std::format_to(to, R"("/>)");
  for (auto const& p : s.dots) {
    if (!std::isfinite(p.y)) continue;
    std::format_to(
        to,
        R"(<circle class="dot" cx="{:.1f}" cy="{:.1f}" r="3.5"><title>{}: {:.4g} at {}</title></circle>)",
        x.pixel(p.x), y.pixel(p.y), escape_html(s.label), p.y, short_number(p.x));
  }
  std::format_to(to, "</g>\n");
}

std::string machine() {
  utsname system{};
  uname(&system);
  return std::format("{} hardware threads, {} {} {}, compiler {}",
                     std::thread::hardware_concurrency(), system.sysname, system.release,
                     system.machine, __VERSION__);
}

}  // namespace

std::vector<point> smooth(std::vector<point> const& points) {
  constexpr std::size_t most = 400;
  double const decay = std::exp(-50.0 / std::max<double>(50, static_cast<double>(points.size())));
  double mean = 0, weight = 0;
  std::vector<point> result;
  for (std::size_t i = 0; i < points.size(); ++i) {
    if (!std::isfinite(points[i].y)) continue;
    mean = decay * mean + (1 - decay) * points[i].y;
    weight = decay * weight + (1 - decay);
    auto const place = [&](std::size_t k) { return k * most / points.size(); };
    if (points.size() <= most || place(i) != place(i + 1)) {
      result.push_back({points[i].x, mean / weight});
    }
  }
  return result;
}

std::string figure_html(chart const& c) {
  axis x{.from = left, .to = width - right, .log = c.log_x};
  axis y{.from = height - bottom, .to = top};
  for (auto const& s : c.curves) {
    for (auto const* points : {&s.line, &s.dots}) {
      for (auto i = c.clip_start ? points->size() / 10 : 0; i < points->size(); ++i) {
        x.include((*points)[i].x);
        y.include((*points)[i].y);
      }
    }
  }
  x.widen(0);
  y.widen(0.05);
  std::string out;
  auto const to = std::back_inserter(out);
  std::format_to(to, "<figure><figcaption>{0}</figcaption>\n<svg viewBox=\"0 0 {1} {2}\">",
                 escape_html(c.title), width, height);
  draw_axes(to, c, x, y);
  // A nested <svg> clips what leaves the plot area, but for half a dot at the right end.
  std::format_to(to, R"(<svg x="{0}" y="{1}" width="{2}" height="{3}" viewBox="{0} {1} {2} {3}">)",
                 left, top, width - left - right / 2, height - top - bottom);
  for (auto const& s : c.curves) draw_curve(to, s, x, y);
  std::format_to(to, "</svg></svg>\n<p class=\"legend\">");
  for (auto const& s : c.curves) {
    if (&s != &*std::ranges::find(c.curves, s.label, &series::label)) continue;
    std::format_to(to, R"html(<span style="--c:var(--series-{})">{}</span> )html", s.colour % 7,
                   escape_html(s.label));
  }
  std::format_to(to, "</p>\n<p class=\"note\">{}</p></figure>\n", escape_html(c.note));
  return out;
}

std::string html(page const& p) {
  return std::format(
      "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">"
      "<meta name=\"viewport\" content=\"width=device-width\"><title>scape: {}</title>"
      "<style>{}</style></head><body>\n<h1>{}</h1>\n{}"
      "<h2>How it was made</h2>\n<pre>{}</pre>\n<p>{}</p>\n</body></html>\n",
      escape_html(p.program), style, escape_html(p.heading), p.body, escape_html(p.command),
      escape_html(machine()));
}

std::string escape_html(std::string const& text) {
  std::string out;
  for (char const c : text) {
    out += c == '&' ? "&amp;" : c == '<' ? "&lt;" : c == '>' ? "&gt;" : std::string(1, c);
  }
  return out;
}

}  // namespace support
