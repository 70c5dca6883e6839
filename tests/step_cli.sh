#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# The step benchmark from the outside: every workload once at a tiny size.
# Usage: step_cli.sh <absolute path of a python with scape>
set -u
program=$1
root=$(cd "$(dirname "$0")/.." && pwd)
# shellcheck source=tests/support/program.sh
. "$root/tests/support/program.sh"

# says <extended regular expression>...
says() {
  for pattern; do grep -q -E -e "$pattern" stdout || fail "no '$pattern'"; done
}

# step <arguments...>
step() {
  PYTHONPATH=$root${PYTHONPATH:+:$PYTHONPATH} "$program" -m bench.step "$@" > stdout 2> stderr
}

# Whole steps take at least their sleep. ZeRO-1 adds a broadcast of the other rank's weights.
step --size 2 --layer-ms 15 --steps 2 --warmup 2 --rounds 1 || fail 'the default workload'
says '^peer +step ms +added ms +over best dense +best dense added / added +CPU ms +MB ' \
  '^ddp( +-?[0-9.]+){4,5} +8\.39 ' '^ddp-bf16( +-?[0-9.]+){4,5} +4\.19 ' \
  '^ddp-zero( +-?[0-9.]+){4,5} +12\.58 ' '^scape( +-?[0-9.]+){4,5} +0\.1[0-9] ' \
  '^scape:overlap_backward=True( +-?[0-9.]+){4,5} +0\.1[0-9] ' \
  '^scape:overlap_backward=True,residual_dtype=bfloat16( +-?[0-9.]+){4,5} +0\.1[0-9] ' \
  '^ms by phase'
awk '$1 == "alone" { slept = $2 >= 30 } END { exit !slept }' stdout || fail 'the layers did not sleep'
step --size 1 --layer-ms 1 --steps 2 --warmup 2 --rounds 1 --micro-batches 5 --speeds 1 4 \
  --peers ddp-divided scape || fail 'unequal speeds'
says 'the summed speeds allow 1 ms' '^scape: rank 1: [0-5] micro-batches$'
step --size 1 --layer-ms 1 --steps 2 --warmup 2 --rounds 1 --time-ramp \
  --peers scape:recipe=slow_links || fail 'the warm-up'
says '^peer +step ms +ramp s +ramp adds s +CPU ms +MB ' '^scape:recipe=slow_links( +-?[0-9.]+){4} +0\.0[0-4] '
step --time-ramp --peers ddp scape && fail 'a warm-up was timed without one'
grep -q 'needs a peer with a recipe' stderr || fail '--time-ramp without a warm-up'
step --layer-ms nan && fail 'a layer of nan ms ran'
grep -q 'must be finite' stderr || fail 'a layer of nan ms'

# The stand-in sends what the recipe does for the whole model, and DDP 2 bytes per parameter.
step --size 8 --layer-ms 0 --steps 1 --warmup 2 --rounds 1 --peers scape:recipe=recommended ||
  fail 'the recipe'
says '^scape:recipe=recommended( +[0-9.]+){2} +0\.7[0-3] '
step --workload messages --parameters 8388608 --compute 0.01 --steps 1 --warmup 3 \
  --ddp-connections 2 || fail 'the messages of a model'
says '^scape( +[0-9.]+){3} +0\.7[0-3]$' '^ddp-bf16( +[0-9.]+){3} +16\.78$' \
  '^scape: rank 0: connections per peer: [0-9]+$'
step --workload messages --peers scape:density=0.5 && fail 'the stand-in took a density'
grep -q 'takes no density' stderr || fail "the stand-in's density"

# The delay line cuts lost packets out of a segmented frame, and leaves the others intact.
PYTHONPATH=$root "$program" - << 'END' > stdout 2> stderr || fail 'a lost packet'
import random, struct
from bench.step.delay_line import Loss
random.seed(1)
data, loss, arrived = random.randbytes(4050), Loss(0.1), 0
headers = struct.pack("=BBHH4x", 1, 1, 40, 100)
headers += struct.pack("!BxH16x4xI4xBB6x", 0x45, 40 + len(data), 2**32 - 1000, 5 << 4, 0x11)
for _ in range(200):
    for part in map(bytes, loss.survivors(memoryview(headers + data))):
        length, sequence, flags = struct.unpack_from("!12xH20xI5xB", part)
        first, payload = (sequence + 1000) % 2**32, part[50:]
        assert payload and payload == data[first:][: length - 40] and first % 100 == 0
        assert flags & 1 == (first + len(payload) == len(data))
        assert part == headers + data or sum(struct.unpack_from("!10H", part, 10)) % 0xFFFF == 0
        arrived += len(payload)
assert 0.88 < arrived / 200 / len(data) < 0.92
END

PYTHONPATH=$root${PYTHONPATH:+:$PYTHONPATH} "$program" -m bench.hooks time --tensors 20 --steps 3 \
  > stdout 2> stderr || fail 'the hooks'
says '^last micro-batch( +-?[0-9.]+){3}$'

# A slope compares only links with the same packet loss.
PYTHONPATH=$root "$program" - << 'END' > stdout 2> stderr || fail 'links with packet loss'
from bench.step.table import Result, print_round_trips
times = {"": 1, ":20ms": 30, ":100ms": 150, ":20ms:0.1%": 80, ":60ms:0.1%": 240, ":200ms:1%": 999}
print_round_trips({f"1gbit{link}": {"scape": Result(ms, 0)} for link, ms in times.items()})
END
says 'at 1gbit, from 20 to 100 ms$' '^scape +1\.50$' \
  'at 1gbit with 0\.1% loss, from 20 to 60 ms$' '^scape +4\.00$'

step --workload messages --help
says '^The workload messages'

step --size 1 --layer-ms 1 --steps 2 --warmup 2 --rounds 1 --dtype bfloat16 \
  --peers ddp-defaults ddp-masters || fail 'bfloat16 weights'

step --workload messages --peers ddp && fail 'an unknown peer ran'
grep -q "this workload's peers are" stderr || fail 'an unknown peer'

finish
