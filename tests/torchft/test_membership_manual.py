# SPDX-License-Identifier: Apache-2.0
"""The script of docs/pytorch/membership.md, and the example that the page starts."""

import contextlib
import io
import re
import runpy
import signal
import sys
from types import SimpleNamespace

import torch
import torch.distributed as dist
from fleet import until
from forking import EXAMPLES
from manual_blocks import manual_blocks


class Lines(io.TextIOBase):
    def __init__(self, log):
        self.log = log

    def write(self, text):
        if text.strip():
            self.log(event="line", text=text)


def as_main(_, log, path, arguments, **__):
    dist.destroy_process_group()
    sys.argv = [str(path), *arguments]
    with contextlib.redirect_stdout(Lines(log)):
        runpy.run_path(str(path), run_name="__main__")
    log(event="end")


def test_the_script_of_the_manual(fleet, tmp_path):
    (block,) = manual_blocks("pytorch/membership.md", "python")
    (path := tmp_path / block.script).write_text(block.code)
    replica = fleet.start(script=as_main, path=path, arguments=[fleet.lighthouse.address])
    assert replica.outcome().event == "end"
    steps, loss = re.fullmatch(r"(\d+) steps, loss (\S+)", replica.events("line")[0].text).groups()
    assert steps == "400" and float(loss) < 0.1


def test_the_example_keeps_a_later_checkpoint_that_arrives_while_it_writes(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLES)
    save, path = runpy.run_path(str(EXAMPLES / "elastic.py"))["save"], tmp_path / "saved.pt"
    optimizer = SimpleNamespace(
        consolidate_state_dict=bool, state_dict=lambda: torch.save({"step": 9}, path)
    )
    save(path, {"optimizer": optimizer}, SimpleNamespace(rank=0, step=3), "none")
    assert torch.load(path) == {"step": 9} and [*tmp_path.iterdir()] == [path]


def test_the_example_divides_two_micro_batches_among_three_replicas(fleet):
    small = "--batch=4 --micro-batches=2 --context=8 --width=16 --print-every=1 --steps=100000"
    arguments = [__file__, f"--lighthouse={fleet.lighthouse.address}", "--timeout=240"]
    how = {"script": as_main, "path": EXAMPLES / "elastic.py"}
    replicas = [fleet.start(**how, arguments=[*arguments, *small.split()]) for _ in range(3)]

    def common_steps():
        pattern, steps = r"step +(\d+) +replica \d of 3 +loss (\S+) +weights (\w+)", {}
        for replica in replicas:
            assert not replica.events("error")
            for m in filter(None, (re.match(pattern, e.text) for e in replica.events("line"))):
                steps.setdefault(m[1], []).append(m.groups()[1:])
        rows = [row for row in steps.values() if len(row) == 3]
        return len(rows) >= 8 and rows

    for row in until(common_steps, "three train together"):
        losses, weights = zip(*row)
        assert len({*weights}) == 1 and 1 <= losses.count("nan") <= 2, row


def test_the_example_survives_a_kill_leaves_on_request_and_resumes(fleet, tmp_path):
    small = "--batch=2 --context=8 --width=16 --print-every=1 --steps=100000 --timeout=240"
    arguments = [__file__, f"--lighthouse={fleet.lighthouse.address}", *small.split()]
    arguments.append(f"--checkpoint={tmp_path / 'saved.pt'}")
    how = {"script": as_main, "path": EXAMPLES / "elastic.py", "arguments": arguments}
    a, b, c = (fleet.start(**how) for _ in range(3))

    def hashes(replica, size):
        assert not replica.events("error")
        pattern = rf"step +(\d+) +replica \d of {size} .* weights (\w+)"
        return {m.groups() for e in replica.events("line") if (m := re.match(pattern, e.text))}

    until(lambda: hashes(a, 3) & hashes(b, 3) & hashes(c, 3), "three have equal weights")
    before = hashes(b, 2)
    a.send(signal.SIGKILL)
    until(lambda: hashes(b, 2) & hashes(c, 2) - before, "two have equal weights")
    b.send(signal.SIGINT)
    assert b.outcome().event == "end" and b.events("line")[-1].text == "left"
    c.send(signal.SIGINT)
    assert c.outcome().event == "end"
    step = int(re.match(r"saved step (\d+)", c.events("line")[-2].text)[1])
    d = fleet.start(**how)
    assert min(int(at) for at, _ in until(lambda: hashes(d, 1), "it trains")) == step + 1
