#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# docs.sh <source folder>: every link of the documentation leads somewhere, its tables and commands
# name the options there are, its text the library's names and messages, its Python has no syntax
# error, and all its C++ and CMake is in tests that build it.
set -u
cd "$1" || exit 1
wrong=0
complain() {
  printf '%s\n' "$*"
  wrong=1
}

headings() { # of a file, as anchors
  sed -n 's/^##* //p' "$1" | tr '[:upper:]' '[:lower:]' | sed 's/[^a-z0-9 _-]//g; s/ /-/g'
}

manual="README.md $(find docs bench examples -name '*.md')"
# A block's file is named after its page without the folder.
twins=$(grep -lE '^```(cpp|cmake)' $manual | sed 's|.*/||' | sort | uniq -d)
[ -z "$twins" ] || complain "two pages with C++ or CMake are named $twins"

for page in CHANGELOG.md CONTRIBUTING.md $manual; do
  folder=$(dirname "$page")
  links=$(sed '/^```/,/^```/d' "$page" | grep -o '](\([^)]*\))' | sed 's/^](//; s/)$//' | grep -v '^https*:')
  for link in $links; do
    file=${link%%#*}
    [ -n "$file" ] && target=$folder/$file || target=$page
    [ -e "$target" ] || complain "$page: there is no $link"
    case $link in
      *#*) headings "$target" | grep -qx "${link#*#}" || complain "$page: no heading for $link" ;;
    esac
  done
  block=$(grep -c '^```cpp' "$page")
  while [ "$block" -gt 0 ]; do
    grep -rqw --include='*.cpp' --include='*.cu*' "$(basename "$page" .md)_$block.inc" tests ||
      complain "$page: block $block of C++ is not compiled"
    block=$((block - 1))
  done
  block=$(grep -c '^```cmake' "$page")
  while [ "$block" -gt 0 ]; do
    grep -qw "$(basename "$page" .md)_$block.cmake" tests/consumer/manual.sh tests/docs/*.sh ||
      complain "$page: block $block of CMake is not built"
    block=$((block - 1))
  done
done

! command -v python3 > /dev/null || python3 - $manual << 'END' || wrong=1
import re, sys
for page in sys.argv[1:]:
    for block in re.findall(r"^```python\n(.*?)^```", open(page, encoding="utf-8").read(), re.M | re.S):
        compile(block, page, "exec")
END

# Members of sparse_optimizer_options, and the first column of their table.
members=$(sed -n '/^struct sparse_optimizer_options/,/^}/s/^  [a-z_:0-9][a-z_:0-9<> ]* \([a-z0-9_]*\) = .*/\1/p' \
  include/scape/optim/options.hpp | sort)
listed=$(sed -n '/^| `sparse_optimizer_options` |/,/^$/p' docs/cpp/optimizer.md | sed 1,2d |
  cut -d '|' -f 2 | grep -o '[a-z0-9_]*' | sort)
[ -n "$members" ] && [ "$members" = "$listed" ] ||
  complain "docs/cpp/optimizer.md lists: $listed; options.hpp has: $members"

# Names of the library, and the options of its programs in commands.
for name in $(cat $manual | grep -o 'scape::[a-z0-9_]*' | sed 's/scape:://' | sort -u); do
  grep -rqw "$name" include cmake CMakeLists.txt || complain "there is no scape::$name"
done
commands=$(cat $manual | sed -n '/^```sh/,/^```/p' | sed -e :a -e '/\\$/N; s/\\\n//; ta')
check_options() { # <program> <folder with its sources>
  for option in $(printf '%s\n' "$commands" | sed -n "s/#.*//; s/.*\/$1 //p" |
    grep -o -e '--[a-z][a-z0-9-]*' | sort -u); do
    grep -rq -e "\"$option\"" "$2" examples/support/options.hpp || complain "$1 has no $option"
  done
}
for program in train_gpt nccl_multi_gpu; do check_options $program examples/$program; done
for program in paci basis_rotation; do check_options ${program}_nccl examples/$program; done
check_options basis_rotation bench/studies/basis_rotation
check_options train.py examples/pytorch

# Quoted messages: the parts around each ellipsis, in the first column of the tables of messages.
missing=$(sed -n '/^| message/,/^$/p' docs/troubleshooting.md | cut -d '|' -f 2 | grep -o '`[^`]*`' |
  tr -d '`' | sed 's/ *… */\n/g' | while read -r part; do
  grep -rqIF -e "$part" include cmake examples/pytorch/src examples/pytorch/cpp ||
    printf '"%s" ' "$part"
done)
[ -z "$missing" ] || complain "docs/troubleshooting.md quotes what no source has: $missing"

# The manual's C is quoted from the examples.
foreign=$(sed -n '/^```c$/,/^```$/s/^ *//p' $manual | grep -v '^```\|^//' |
  grep -vFx "$(sed 's/^ *//' examples/c_interface/*.c)")
[ -z "$foreign" ] || complain "examples/c_interface lacks these lines of the manual: $foreign"
exit $wrong
