# SPDX-License-Identifier: Apache-2.0
# Writes every block of C++ of the given pages to a file: the second one of cuda.md to cuda_2.inc.
# Blocks of CMake and of shell commands are counted apart, and end in .cmake and .sh.
FNR == 1 { split("", blocks); file = ""; page = FILENAME; gsub(/.*\/|\.md$/, "", page) }
/^```/ { if (file) close(file); file = "" }
file { print > file }
/^```(cmake|sh)$/ { file = page "_" (++blocks[$0]) "." substr($0, 4) }
/^```cpp/ { file = page "_" (++blocks["cpp"]) ".inc"; printf "#line %d \"%s\"\n", FNR + 1, FILENAME > file }
