// SPDX-License-Identifier: Apache-2.0

//! @file
//! main() of the CUDA and NCCL tests. doctest counts a case that returns early as passed, so this
//! prints one verdict per case in place of doctest's summary. The exit code is 1 without a device,
//! and 77 if every selected case was skipped.

#define DOCTEST_CONFIG_IMPLEMENT  // NOLINT(readability-identifier-naming): doctest's name
#include <doctest/doctest.h>

#include <cstdio>
#include <cstdlib>
#include <string>

#include "support/devices.hpp"

namespace {

class verdicts : public doctest::IReporter {
 public:
  static inline int cases_run = 0;

  explicit verdicts(doctest::ContextOptions const&) {}

  void test_run_start() override {
    if (scape::testing::devices() > 0) return;
    std::fprintf(stderr, "no CUDA device: %s\n", cudaGetErrorString(cudaGetLastError()));
    std::exit(EXIT_FAILURE);
  }
  void test_case_start(doctest::TestCaseData const& test) override { name_ = test.m_name; }
  void test_case_end(doctest::CurrentTestCaseStats const& stats) override {
    std::string reasons;
    for (auto const& reason : scape::testing::skip_reasons::get().take()) {
      reasons += "; " + reason;
    }
    bool const skipped = !reasons.empty() && stats.numAssertsCurrentTest == 0;
    if (!skipped) ++cases_run;
    if (std::getenv("SCAPE_TEST_RANK") != nullptr) return;  // a rank process: its parent reports
    char const* verdict = "passed";
    if (!reasons.empty()) verdict = skipped ? "skipped" : "partly skipped";
    if (!stats.testCaseSuccess) verdict = "FAILED";
    std::printf("[case %s] %s%s\n", verdict, name_.c_str(), reasons.c_str());
    std::fflush(stdout);
  }

  void report_query(doctest::QueryData const&) override {}
  void test_run_end(doctest::TestRunStats const&) override {}
  void test_case_reenter(doctest::TestCaseData const&) override {}
  void test_case_exception(doctest::TestCaseException const&) override {}
  void test_case_skipped(doctest::TestCaseData const&) override {}
  void subcase_start(doctest::SubcaseSignature const&) override {}
  void subcase_end() override {}
  void log_assert(doctest::AssertData const&) override {}
  void log_message(doctest::MessageData const&) override {}

 private:
  std::string name_;
};

}  // namespace

int main(int argc, char** argv) {
  doctest::registerReporter<verdicts>("verdicts", 1, /*isReporter=*/false);
  doctest::Context context(argc, argv);
  context.setOption("minimal", true);
  int const code = context.run();
  return code == 0 && !context.shouldExit() && verdicts::cases_run == 0 ? 77 : code;
}
