# SPDX-License-Identifier: Apache-2.0
#
# Reads nvdisasm's listing and prints, for each kernel with 128-bit loads from global memory, its
# name and the most such loads that a thread issues before an instruction touches the registers of
# one of them. It follows the order of the listing, and starts again at a backward or unconditional
# branch.
function restart() {
  split("", pending)
  issued = 0
}
/^\.text\./ {
  kernel = substr($1, 7, length($1) - 7)
  restart()
}
/^\.L_/ { passed[substr($1, 1, length($1) - 1)] }
/^[ \t]+\/\*[0-9a-f]+\*\// {
  target = -1
  for (rest = $0; match(rest, /[^A-Z]R[0-9]+/); rest = substr(rest, RSTART + RLENGTH)) {
    register = substr(rest, RSTART + 2, RLENGTH - 2) + 0
    if (target < 0) target = register
    if (register in pending) restart()
  }
  if (/ BRA / && match($0, /\.L_[a-z_0-9]+/)) {
    if ($2 == "BRA" || (substr($0, RSTART, RLENGTH) in passed)) restart()
  }
  if (/ LDG\.[A-Z.]*128/) {
    for (i = 0; i < 4; ++i) pending[target + i]
    if (++issued > most[kernel]) most[kernel] = issued
  }
}
END { for (kernel in most) print kernel, most[kernel] }
