# SPDX-License-Identifier: Apache-2.0
# usage: sh check_vectorised.sh G++ INCLUDE RULE
#
# Fails unless g++ -O3 makes vector instructions of the loops that call a rule. Small changes to a
# rule can prevent it, and the update is then three times slower.
set -eu
passes=$2/scape/detail/host/update.hpp
loops=$(awk "/for \\(/ { loop = NR } / Rule::update\\(/ { print loop }" "$passes")
test -n "$loops"
found=$("$1" -std=c++20 -O3 -march=x86-64-v3 -fopt-info-vec-optimized \
  -DRULE="$3" -I"$2" \
  -S -o /dev/null "$(dirname "$0")/vectorised_rule.cpp" 2>&1) || { echo "$found" && exit 1; }
for line in $loops; do
  echo "$found" | grep -q "update.hpp:$line:.*loop vectorized" ||
    { echo "$passes:$line: not vectorised for $3" && exit 1; }
done
