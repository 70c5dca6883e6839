# SPDX-License-Identifier: Apache-2.0
# usage: sh check_vectorised.sh G++ INCLUDE RULE
#
# Fails unless g++ -O3 makes vector instructions of the loops that call a rule or count staleness.
# Small changes to a rule can prevent it, and the update is then three times slower.
set -eu
detail=$2/scape/detail rule=$3
found=$("$1" -std=c++20 -O3 -march=x86-64-v3 -fopt-info-vec-optimized -DRULE="$rule" -I"$2" \
  -S -o /dev/null "$(dirname "$0")/vectorised_rule.cpp" 2>&1) || { echo "$found" && exit 1; }

# expect_vectorised <header> <pattern>: each loop whose body matches.
expect_vectorised() {
  loops=$(awk "/for \\(/ { loop = NR } /$2/ { print loop }" "$detail/$1")
  test -n "$loops"
  for line in $loops; do
    echo "$found" | grep -q "$1:$line:.*loop vectorized" ||
      { echo "$detail/$1:$line: not vectorised for $rule" && exit 1; }
  done
}
expect_vectorised host/update.hpp ' Rule::update\('
expect_vectorised primitives/single_buffer_moment_rebuild.hpp 'for .* older\('
