#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# Fails if no test names a fixture of tests/fixtures, or if git would ignore one of its files.
set -u
cd "$(dirname "$0")/../fixtures" || exit 1
status=0

tests_with() {
  grep -rlE --exclude-dir=fixtures --include='*.[ch]pp' --include='*.py' --include='*.sh' "$1" ..
}

for fixture in */* */cpp/* */pytorch/*; do
  case $fixture in
    */cpp | */pytorch | __pycache__/*) echo 'not a fixture' ;;
    # Tests build the paths of single files from a release and a name.
    *.pt) tests_with "\"${fixture%%/*}[\"/]" | while read -r test; do
      grep -E "\"$(basename "$fixture" .pt)(\.pt)?\"" "$test"
    done ;;
    *) tests_with "$fixture\"" ;;
  esac | grep -q . && continue
  echo "no test loads tests/fixtures/$fixture"
  status=1
done

if [ ! -e ../../.git ]; then
  echo 'skipped the check of .gitignore: this is no git checkout'
elif find . -type f -not -path '*/__pycache__/*' | git check-ignore --no-index --stdin; then
  echo 'git ignores the files above'
  status=1
fi
exit $status
