// SPDX-License-Identifier: Apache-2.0
#include "support/command_line.hpp"

#include <fmt/format.h>

#include <CLI/CLI.hpp>
#include <algorithm>
#include <concepts>
#include <cstdio>
#include <exception>
#include <type_traits>

#include "support/files.hpp"

namespace support {

expected range(double low, double high) {
  auto const what = fmt::format("in [{}, {}]", low, high);
  auto const wrong = [=](std::string const& text) {  // a NaN is
    char* end = nullptr;
    double const x = std::strtod(text.c_str(), &end);
    bool const ok = *end == '\0' && x >= low && x <= high;
    return ok ? std::string() : text + " is not " + what;
  };
  return {wrong, what};
}

expected one_of(std::vector<std::string> names) {
  auto const what = fmt::format("one of {}", fmt::join(names, ", "));
  auto const wrong = [=](std::string const& text) {
    bool const ok = std::ranges::find(names, text) != names.end();
    return ok ? std::string() : text + " is not " + what;
  };
  return {wrong, what};
}

command_line::command_line(std::string const& about) : app_(std::make_unique<CLI::App>(about)) {
  app_->option_defaults()->always_capture_default()->take_last();
  app_->get_formatter()->column_width(34);
}
command_line::~command_line() = default;

void command_line::add(std::string const& option, setting const& to, std::string const& about,
                       expected const& argument) {
  std::visit(
      [&](auto* value) {
        using type = std::remove_reference_t<decltype(*value)>;
        if constexpr (std::same_as<type, bool>) {
          app_->add_flag(option, *value, about);
        } else {
          auto* const added = app_->add_option(option, *value, about);
          if constexpr (requires { value->push_back({}); } && !std::same_as<type, std::string>) {
            added->delimiter(',')->take_all();
          }
          if (!argument.wrong) return;
          auto const wrong = [this, option, argument](std::string const& text) {
            auto const also = also_accepted_.find(option);
            bool const accepted = also != also_accepted_.end() && also->second.wrong(text).empty();
            return accepted ? std::string() : argument.wrong(text);
          };
          added->check(CLI::Validator(wrong, argument.what));
        }
      },
      to);
}

void command_line::add_hidden(std::string const& option, setting const& to,
                              expected const& argument) {
  add(option, to, "", argument);
  hidden_.push_back(option);
}
void command_line::also_accept(std::string const& option, expected const& argument) {
  also_accepted_[option] = argument;
}

void command_line::needs(std::string const& option, std::string const& other) {
  app_->get_option(option)->needs(app_->get_option(other));
}
void command_line::excludes(std::string const& option, std::string const& other) {
  app_->get_option(option)->excludes(app_->get_option(other));
}

void command_line::parse(int argc, char const* const* argv) {
  try {
    app_->parse(argc, argv);
  } catch (CLI::CallForHelp const&) {
    for (auto const& option : hidden_) app_->get_option(option)->group("");  // it loses its name
    if (launched().rank == 0) fmt::print("{}", app_->help());
    std::exit(0);
  } catch (CLI::ParseError const& e) {
    throw usage_error(std::string(e.what()) + " (see --help)");
  }
}

bool command_line::given(std::string const& option) const { return app_->count(option) > 0; }
std::string command_line::value(std::string const& option) const {
  return app_->get_option(option)->as<std::string>();
}
std::string command_line::values() const { return app_->config_to_str(true); }

void check(gpt_shape const& shape) {
  if (shape.width % shape.heads == 0) return;
  throw usage_error(fmt::format("--heads {} does not divide --width {}", shape.heads, shape.width));
}

int run_program(char const* name, std::function<int()> const& f) {
  auto const fail = [&](int code, std::string line) {
    std::ranges::replace(line, '\n', ' ');
    if (code != 2 || launched().rank == 0) fmt::print(stderr, "{}: {}\n", name, line);
    return code;
  };
  try {
    return f();
  } catch (usage_error const& e) {
    return fail(2, e.what());
  } catch (std::exception const& e) {
    return fail(1, e.what());
  }
}

}  // namespace support
