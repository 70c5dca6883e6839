#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# killed_hierarchy.sh <mpi_hierarchical> <launcher> <count flag> <argument>...
# On 2 x 2 and 2 x 4 ranks, one rank is killed during a save, and a new job resumes exactly.
set -eu
program=$1 launcher=$2 count=$3
shift 3
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT

for ranks in 4 8; do
  export SCAPE_TEST_FOLDER="$folder/$ranks"
  if "$launcher" "$count" $ranks "$@" "$program" --no-skip '--test-case=killed job'; then
    echo 'FAILED: no rank was killed'
    exit 1
  fi
  ls "$SCAPE_TEST_FOLDER"/*.step-3.rank-1-*.tmp
  "$launcher" "$count" $ranks "$@" "$program" --no-skip '--test-case=restarted job'
  ls "$SCAPE_TEST_FOLDER"/*.step-5.rank-1-*.scape
done
