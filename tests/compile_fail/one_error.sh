#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
#   one_error.sh <source> <compile command>...
# The source gives one error per `// one error`, and each is a static_assert of scape.
set -u
source=$1
shift
errors=$("$@" "$source" 2>&1 | grep 'error:')
wanted=$(grep -c '// one error$' "$source")
echo "$errors"
[ "$(echo "$errors" | wc -l)" -eq "$wanted" ] &&
  [ "$(echo "$errors" | grep -c 'static.assert.*scape: ')" -eq "$wanted" ]
