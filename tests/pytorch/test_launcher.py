# SPDX-License-Identifier: Apache-2.0
"""scape.run, on emulated hosts. The launchers are forked, and most workers are shell scripts, so
that none imports torch."""

import multiprocessing
import os
import re
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

import emulated_hosts
import pytest
from emulated_hosts import address
from scape._comm.host import addresses
from scape._launch import job, launcher

PATIENCE = float(os.environ.get("SCAPE_TEST_TIMEOUT", 60))
# Every worker says this first. The tests' scripts can then use $N. torch would replace a $$.
BEGIN = 'N=$TORCHELASTIC_RESTART_COUNT; echo "attempt $N: $RANK of $WORLD_SIZE, pid ${$}"; '
LISTENING = 'echo "on $GLOO_SOCKET_IFNAME $NCCL_SOCKET_IFNAME."; ss -Hltn'
FIRST_HANGS = '[ "$N" != 0 ] || exec sleep 600'
# A SIGTERM to any worker makes rank 0 save at once, and the others later.
SAVES = """[ "$N" = 0 ] || exit 0
    trap 'touch stop' TERM; echo "ready $RANK"
    until [ -e stop ]; do sleep 0.05 || exit 9; done
    trap - TERM; [ "$RANK" = 0 ] || sleep 2.5; echo "saved $RANK"; exit 143"""


@pytest.fixture(scope="module")
def hosts():
    with emulated_hosts.hosts(3):
        yield


def wait_until(condition):
    end = time.monotonic() + PATIENCE
    while not (result := condition()):
        assert time.monotonic() < end
        time.sleep(0.02)
    return result


def is_running(pid):
    with suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    return False


class Node:
    """A launcher on a host."""

    def __init__(self, host, words, variables, path):
        def work():
            emulated_hosts.enter(host)
            emulated_hosts.take_a_loopback_name()
            os.chdir(path.parent)
            sys.stdout = sys.stderr = path.open("a", buffering=1)
            for descriptor in 1, 2:
                os.dup2(sys.stdout.fileno(), descriptor)
            for name in "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME":
                os.environ.pop(name, None)
            os.environ.update({"SCAPE_SECRET": "ours", **variables})
            launcher.main(words)

        path.touch()
        self.path, self.process = path, multiprocessing.get_context("fork").Process(target=work)
        self.process.start()

    @property
    def output(self):
        return self.path.read_text()

    def says(self, pattern):
        return wait_until(lambda: re.search(pattern, self.output))

    def worker(self, rank, attempt=0):
        return int(self.says(rf"attempt {attempt}: {rank} of \d+, pid (\d+)")[1])

    def ends(self, status, *texts):
        self.process.join(PATIENCE)
        assert self.process.exitcode == status, self.output
        assert all(text in self.output for text in texts), self.output

    def attempts(self):
        return [*map(int, re.findall(r"attempt (\d+):", self.output))]


@pytest.fixture
def start(hosts, tmp_path):
    """Starts node `number` of two, or a job's only node if that is None."""
    nodes = []

    def run(number, script, flags="", host=None, **variables):
        if number is not None:
            flags = f"--nnodes=2 --master-addr={address(0)} --node-rank={number} {flags}"
        command = (
            [script] if isinstance(script, Path) else ["--no-python", "sh", "-c", BEGIN + script]
        )
        host = (number or 0) if host is None else host
        words = [*flags.split(), *map(str, command)]
        nodes.append(Node(host, words, variables, tmp_path / f"{len(nodes)}.log"))
        return nodes[-1]

    yield run
    for node in nodes:
        node.process.kill()
        node.process.join()


@pytest.fixture
def cut():
    """Drops all packets of a host, as a cut link or a power loss does, until the test ends."""
    cuts = set()

    def set_cut(host, is_cut=True):
        (cuts.add if is_cut else cuts.discard)(host)
        emulated_hosts.ip(
            "switch", f"link set plug{host} {'nomaster' if is_cut else 'master bridge'}"
        )

    yield set_cut
    for host in [*cuts]:
        set_cut(host, False)


def addresses_in(output):
    rows = (line.split() for line in output.splitlines() if line.startswith("LISTEN"))
    return {row[3].rpartition(":")[0] for row in rows}


def test_one_node_listens_on_loopback_alone(start):
    node = start(None, LISTENING, "--standalone --nproc-per-node=2", SCAPE_SECRET="")
    node.ends(0, "1 of 2", "on lo =lo.")
    assert addresses_in(node.output) == {"127.0.0.1"}


def test_nodes_need_the_secret_and_a_stranger_is_turned_away_alone(start):
    for number in range(2):
        start(number, "", SCAPE_SECRET="").ends(1, "export it as SCAPE_SECRET")
    first = start(0, LISTENING)
    start(1, "", SCAPE_SECRET="theirs").ends(1, f"{address(0)}:29500: another job answers")
    for number, node in (1, start(1, LISTENING)), (0, first):
        node.ends(0, f"{number} of 2", "on wire =wire.")
        assert addresses_in(node.output) == {"127.0.0.1", *[address(0)] * (number == 0)}
    assert f"{address(1)} was refused, since its SCAPE_SECRET or SCAPE_JOB differs" in first.output


def test_nccls_file_names_the_interface(start, tmp_path, monkeypatch):
    (file := tmp_path / "nccl.conf").write_text("#NCCL_SOCKET_IFNAME=a\nNCCL_SOCKET_IFNAME==ib1\n")
    monkeypatch.setenv("NCCL_CONF_FILE", str(file))
    start(None, LISTENING).ends(0, "on lo .")
    monkeypatch.delenv("NCCL_SOCKET_IFNAME", raising=False)
    assert addresses.advertised("nccl", {"ib0": "10.0.0.1", "ib1": "10.0.1.1"}) == "10.0.1.1"


def test_an_ipv6_address_may_have_brackets(start):
    for node in [start(number, "", "--master-addr=[::1]", host=0) for number in range(2)]:
        node.ends(0, "of 2")


def test_unequal_nodes_get_consecutive_ranks_and_one_port(start):
    script = (
        'echo "$ROLE_RANK/$ROLE_WORLD_SIZE $LOCAL_RANK $GROUP_RANK at $MASTER_ADDR:$MASTER_PORT"'
    )
    first, second = start(0, script), start(1, script, "--nproc-per-node=2 --role=other")
    first.ends(0, "0 of 3")
    place = first.says(r"0/1 0 0 at (127.0.0.1:\d+)")[1]
    second.ends(0, "1 of 3", "2 of 3", f"1/2 1 1 at {place}")


@pytest.mark.parametrize(("failures", "status"), [(2, 0), (3, 1)])
def test_all_nodes_restart_up_to_the_limit(start, failures, status):
    """The nodes fail in turn, and the other worker ignores SIGTERM or has finished."""
    script = f"""[ "$N" = {failures} ] && exit 0
        [ $((N % 2)) = "$RANK" ] && sleep 0.2 && exit 7
        [ "$N" = 0 ] && trap '' TERM; [ "$N" = 1 ] || exec sleep 600"""
    for node in [start(number, script, "--max-restarts=2") for number in range(2)]:
        node.ends(status, "rank 1 (127.0.1.1) exited with status 7", "restart 2 of 2")
        assert node.attempts() == [0, 1, 2]


def test_without_restarts_a_failure_leaves_other_nodes_to_themselves(start):
    script = '[ "$RANK" = 1 ] && exit 7; until [ -e go ]; do sleep 0.05; done'
    first = start(0, script)
    start(1, script).ends(1, "exited with status 7")
    (first.path.parent / "go").touch()
    first.ends(0)


@pytest.mark.parametrize("lost", [0, 1])
def test_the_job_waits_for_a_killed_node_whose_workers_die_with_it(start, lost):
    script = """[ "$N" != 0 ] || { trap '' TERM HUP INT; sleep 600 & echo "child $!"; wait; }"""
    nodes = [start(number, script, "--max-restarts=1") for number in range(2)]
    pids = [
        pid
        for n, node in enumerate(nodes)
        for pid in (node.worker(n), node.says(r"child (\d+)")[1])
    ]
    nodes[lost].process.kill()
    wait_until(lambda: not any(map(is_running, pids)))
    replacement = start(lost, script, "--max-restarts=1")
    replacement.ends(0)
    nodes[1 - lost].ends(0, f"node {lost}", "has left")
    assert (nodes[1 - lost].attempts(), replacement.attempts()) == ([0, 1], [1])


def test_the_wait_for_a_node_ends(start):
    start(0, "", "--rdzv-conf=join_timeout=0.2").ends(1, "cannot meet", "missing: node 1")
    start(1, "", "--rdzv-conf=join_timeout=0.2").ends(1, "cannot meet", "Connection refused")


def test_the_nodes_meet_again_after_a_cut_link(start, cut, monkeypatch):
    monkeypatch.setattr(job, "SILENT_SECONDS", 2.5)
    nodes = [start(number, FIRST_HANGS, "--max-restarts=1") for number in range(2)]
    for number, node in enumerate(nodes):
        node.worker(number)
    cut(1)
    for node in nodes:
        node.says("(?s)was silent.*restart 1 of 1")
    cut(1, False)
    for node in nodes:
        node.ends(0, "attempt 1")


def test_a_replacement_need_not_wait_until_a_silent_node_is_given_up(start, cut, monkeypatch):
    monkeypatch.setattr(job, "SILENT_SECONDS", 600)
    first, second = (start(number, FIRST_HANGS, "--max-restarts=1") for number in range(2))
    first.worker(0), second.worker(1)
    cut(1)
    start(1, FIRST_HANGS, "--max-restarts=1", host=2).ends(0, "attempt 1")
    first.ends(0, "node 1 (127.0.1.1) was replaced")


def test_no_stranger_and_no_duplicate_disturbs_a_running_job(start):
    flags, script = "--max-restarts=1", "until [ -e go ]; do sleep 0.05; done"
    first, second = (start(number, script, flags) for number in range(2))
    first.worker(0), second.worker(1)
    start(1, script, flags, host=2, SCAPE_SECRET="theirs").ends(1, "another job answers")
    start(1, script, flags, host=2, SCAPE_JOB="another").ends(1, "another job answers")
    start(1, script, flags, host=2).ends(1, "two nodes have --node-rank=1")
    for host in 0, 2:
        start(0, script, flags, host=host).ends(1, "Give --node-rank=0 to one node only")
    start(2, script, f"{flags} --nnodes=3").ends(1, "--nnodes is 2 on node 0, but 3 on node 2")
    start(1, script, host=2).ends(1, "--max-restarts is 1 on node 0, but 0 on node 1")
    (first.path.parent / "go").touch()
    first.ends(0, "two nodes have --node-rank=1")
    second.ends(0)
    assert first.attempts() == second.attempts() == [0]


def test_a_stranger_cannot_take_the_place_of_a_lost_node(start):
    flags = "--max-restarts=1"
    first, second = (start(number, FIRST_HANGS, flags) for number in range(2))
    first.worker(0), second.worker(1)
    first.process.kill()
    first.process.join()
    stranger = start(0, FIRST_HANGS, flags, SCAPE_SECRET="theirs")
    stranger.says(f"{address(1)} was refused")
    stranger.process.terminate()
    stranger.ends(143)
    start(0, FIRST_HANGS, flags).ends(0, "attempt 1")
    second.ends(0)
    assert not stranger.attempts()


@pytest.mark.parametrize("stopped", [0, 1])
def test_all_workers_finish_saving_after_a_sigterm_to_one_launcher(start, stopped):
    flags = "--max-restarts=1 --nproc-per-node=2"
    nodes = [start(number, SAVES, flags) for number in range(2)]
    for rank in range(4):
        nodes[rank // 2].says(f"ready {rank}")
    nodes[stopped].process.terminate()
    nodes[0].says("saved 0")
    if stopped:  # This replacement comes early.
        replacement = start(1, SAVES, flags, host=2)
    nodes[stopped].ends(143)
    assert all(f"saved {rank}" in nodes[rank // 2].output for rank in range(4))
    (replacement if stopped else start(0, SAVES, flags)).ends(0, "attempt 1")
    nodes[1 - stopped].ends(0, "restart 1 of 1")


def test_a_stop_without_restarts_ends_all_launchers_with_143(start):
    nodes = [start(number, SAVES.replace("2.5", "0.3")) for number in range(2)]
    nodes[0].says("ready"), nodes[1].says("ready")
    os.kill(nodes[1].worker(1), signal.SIGTERM)
    for number, node in enumerate(nodes):
        node.ends(143, f"saved {number}")


def test_a_worker_that_does_not_stop_is_killed_in_time(start):
    script = "trap '' TERM; echo ready; sleep 600"
    node = start(None, script, "--max-restarts=1", TORCH_ELASTIC_SHUTDOWN_TIMEOUT="1")
    node.says("ready")
    node.process.terminate()
    node.ends(143)
    assert node.attempts() == [0] and not is_running(node.worker(0))


def test_ctrl_c_ends_the_workers_without_a_restart(start):
    node = start(None, "exec sleep 600", "--max-restarts=1")
    pid = node.worker(0)
    os.kill(node.process.pid, signal.SIGINT)
    node.ends(130)
    wait_until(lambda: not is_running(pid))


def test_torchruns_flags_still_work(start, tmp_path):
    (script := tmp_path / "worker.py").write_text("print(__name__)")
    start(None, script, f"--run-path --tee=3 --log-dir={tmp_path}/logs").ends(0, "0]:__main__")
    start(None, Path("missing"), "--no-python").ends(1, "cannot start missing")


SAVING_IN_A_PROCESS = """
import os, torch, torch.distributed as dist, torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType

if __name__ == "__main__":
    dist.init_process_group("gloo")
    dist.barrier()
    if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        os._exit(1)
    kind = AsyncCheckpointerType.PROCESS
    dcp.async_save({"x": torch.ones(2)}, checkpoint_id="dcp", async_checkpointer_type=kind).result()
    print("saved", flush=True)
    dist.destroy_process_group()
"""


@pytest.mark.slow
def test_restarted_ranks_connect_and_dcp_saves_in_a_process(start, tmp_path):
    executor = pytest.importorskip("torch.distributed.checkpoint._async_process_executor")
    if "DCP_USE_PREFIX_STORE" not in Path(executor.__file__).read_text():
        pytest.skip("this torch's background process opens a store of its own")
    (script := tmp_path / "worker.py").write_text(SAVING_IN_A_PROCESS)
    for node in [start(number, script, "--max-restarts=1") for number in range(2)]:
        node.ends(0, "restart 1 of 1", "saved")
