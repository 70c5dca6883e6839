// SPDX-License-Identifier: Apache-2.0
//! The empty module scape._cpu_check, whose import fails if the CPU cannot run scape._core. It is
//! compiled with the same flags. _core cannot check that itself: its static initializers may
//! already use the missing instructions.
#include <Python.h>

#if defined(__x86_64__)
#define SCAPE_FOR_ANY_CPU __attribute__((target("arch=x86-64")))
#define SCAPE_EXPANSION_OF(macro) #macro
// The compiler defines `macro` as 1 if it may use the extension.
#define SCAPE_CHECK_EXTENSION(macro, name) \
  if (SCAPE_EXPANSION_OF(macro)[0] == '1' && !__builtin_cpu_supports(name)) return name
#else
#define SCAPE_FOR_ANY_CPU
#define SCAPE_CHECK_EXTENSION(macro, name)
#endif

namespace {

//! Returns an instruction set extension that the build uses and the CPU lacks, or null.
SCAPE_FOR_ANY_CPU char const* missing_extension() {
  SCAPE_CHECK_EXTENSION(__AVX2__, "avx2");
  SCAPE_CHECK_EXTENSION(__FMA__, "fma");
  SCAPE_CHECK_EXTENSION(__BMI2__, "bmi2");
  SCAPE_CHECK_EXTENSION(__AVX__, "avx");
  SCAPE_CHECK_EXTENSION(__SSE4_2__, "sse4.2");
  SCAPE_CHECK_EXTENSION(__SSE4A__, "sse4a");
  SCAPE_CHECK_EXTENSION(__GFNI__, "gfni");
  SCAPE_CHECK_EXTENSION(__AVX512F__, "avx512f");
  SCAPE_CHECK_EXTENSION(__AVX512VL__, "avx512vl");
  SCAPE_CHECK_EXTENSION(__AVX512VNNI__, "avx512vnni");
  SCAPE_CHECK_EXTENSION(__AVX512VBMI2__, "avx512vbmi2");
  SCAPE_CHECK_EXTENSION(__AVX512BF16__, "avx512bf16");
  SCAPE_CHECK_EXTENSION(__AVXVNNI__, "avxvnni");
  SCAPE_CHECK_EXTENSION(__AVX512FP16__, "avx512fp16");
  return nullptr;
}

}  // namespace

// NOLINTNEXTLINE(bugprone-reserved-identifier,readability-identifier-naming): Python requires it
PyMODINIT_FUNC PyInit__cpu_check() SCAPE_FOR_ANY_CPU;
PyMODINIT_FUNC PyInit__cpu_check() {
  if (auto const* const name = missing_extension()) {
    return PyErr_Format(PyExc_ImportError,
                        "scape was built for a CPU with %s, which this one lacks. Install it from "
                        "source on this machine, or build it for any CPU with "
                        "--config-settings=cmake.define.SCAPE_NATIVE=OFF",
                        name);
  }
  static PyModuleDef definition = {.m_base = PyModuleDef_HEAD_INIT, .m_name = "_cpu_check"};
  return PyModuleDef_Init(&definition);
}
