# SPDX-License-Identifier: Apache-2.0
"""The check's stages, in order. Rank 0 prints each result as soon as it has it."""

from collections.abc import Iterator, Sequence
from functools import partial
from textwrap import indent

import torch
import torch.distributed as dist

from .._comm.error_text import without_prefix
from .._comm.host import interfaces, tcp
from .._version import __version__
from . import advice, memory, prediction, samples, speeds, tcp_report, transfers, transports
from .arguments import Arguments, parse
from .job import Job
from .prediction import Transport
from .rendezvous import Peer, Rendezvous
from .watchdog import Watchdog


def _device(backend: str, local_rank: int) -> torch.device:
    if backend == "gloo":
        return torch.device("cpu")
    if local_rank >= (count := torch.cuda.device_count()):
        raise ValueError(
            f"LOCAL_RANK is {local_rank}, but torch sees {count} GPUs; start one rank per GPU, or "
            "pass --backend gloo"
        )
    torch.cuda.set_device(local_rank)
    return torch.device("cuda", local_rank)


def _ranks_per_host(hosts: list[list[Peer]]) -> int | None:
    """Returns the ranks per host, or None unless all hosts have equally many consecutive ranks."""
    ranks = [peer.rank for host in hosts for peer in host]
    return len(hosts[0]) if len({*map(len, hosts)}) == 1 and ranks == sorted(ranks) else None


def _links(job: Job, rendezvous: Rendezvous, round_trips: list[list[float]]) -> Iterator[str]:
    """Measures the links between all pairs of hosts, and yields the report's lines. On a
    single host, it measures the link between the first two nodes.
    """
    size, peers, in_flight = job.ranks_per_node, rendezvous.peers, 0.0
    nodes = sorted({host[0].rank // size for host in rendezvous.hosts()})
    transfers.prime_for(job, job.between)
    connections = transfers.connections_of(job.between)
    way = "" if job.between.nccl else f", over {advice.per_peer(connections)}"
    yield f"\nLinks, with the rate in each direction while both are in use{way}"
    for pairs in transfers.tournament(nodes if len(nodes) > 1 else [0, 1]):
        trips = {(a, b): round_trips[a * size][b * size] for a, b in pairs}
        for (a, b), rate in zip(pairs, transfers.link_rates(job, trips)):
            yield (
                f"  {peers[a * size]} - {peers[b * size]}: round trip {1e3 * trips[a, b]:.1f} ms, "
                f"{8e-6 * rate:.1f} Mbit/s"
            )
            if job.between.rank in (a, b):
                in_flight = max(in_flight, rate / size * trips[a, b])
    job.progress("reading the TCP settings")
    if not job.between.nccl:
        in_flight = transfers.in_flight_per_connection(job.between, in_flight)
    yield from tcp_report.lines(rendezvous, dist.get_backend(), in_flight)


def _transports(job: Job) -> tuple[float, list[Transport], list[str]]:
    """Returns this rank's seconds per matmul, the transports between GPUs, and the report's lines
    about those."""
    if not job.world.nccl:
        return speeds.cpu_matmul_seconds(job), [], []
    job.progress("probing gloo's addresses")
    try:
        interfaces.choose(dist.group.WORLD)
        fault = None
    except (ConnectionError, RuntimeError) as error:
        fault = without_prefix(error)
    own, alone, found = transports.measure(job, with_host=fault is None)
    lines = [*advice.transport_table(alone, found, job.ranks_per_node)]
    if fault is not None:
        lines += [
            "  The host was not timed, because gloo could not connect:",
            indent(fault, "    "),
        ]
    return own, found, lines


def _prediction(
    job: Job, args: Arguments, ranks_on_host: int, ways: Sequence[Transport]
) -> Iterator[str]:
    """`ways` are the transports between GPUs, or empty on CPUs."""
    if not ((parameters := args.parameters) and args.step_time):
        if ways:
            found = prediction.choose_transport(ways, *prediction.busy_link(ways[0]))
            yield from advice.transport_verdict(*found, "a sample step that keeps the link busy")
        return
    passes = prediction.Passes(args.step_time, args.micro_batches or 1)
    model = f"{parameters:,} parameters in {args.dtype or 'float32'}"
    torch.manual_seed(job.world.rank)
    densities = sorted({*prediction.DENSITIES, args.density or 1.0}, reverse=True)
    formats = [*map(prediction.Format, densities), prediction.SLOW_LINKS]
    costs = samples.sparse_costs(job, parameters, formats)
    longest = max(cost.value_bytes + cost.mask_bytes for cost in costs.values())
    on_host, contention, ddp_contention = False, 0.0, 0.0
    if ways:
        best, seconds = prediction.choose_transport(ways, passes, costs[prediction.RECIPE])
        yield from advice.transport_verdict(best, seconds, "a step of the recipe")
        on_host, contention, ddp_contention = best.on_host, best.contention, ways[0].contention
    wanted = costs[prediction.RECIPE].value_bytes + costs[prediction.RECIPE].mask_bytes
    exchange, message = transfers.all_to_all_curve(job, parameters, longest, wanted, on_host)
    yield from advice.message_lines(message, wanted, job.ranks_per_node)
    way = ", through the host" * on_host
    yield f"\nSeconds per step, for {model} and {passes.seconds:g} s of compute{way}"
    all_reduce = transfers.all_reduce_curve(job, prediction.DDP_BYTES * parameters)
    nccl = job.world.nccl and not on_host
    times = {d: prediction.sparse_step(passes, costs[d], exchange, nccl, contention) for d in costs}
    ddp = prediction.dense_step(
        passes, parameters, all_reduce, samples.dense_seconds(job, parameters), ddp_contention
    )
    yield from advice.table(costs, times, ddp, job.ranks_per_node)
    job.progress("sizing the optimizer")
    choice = prediction.choose(passes, costs, times)
    needs = partial(memory.budget, job, parameters, args.activations or 0)
    # The adaptive recipe needs more memory than the one for slow links, which remains otherwise.
    adapts = choice == prediction.SLOW_LINKS
    budget = needs(prediction.ADAPTIVE if adapts else choice, ranks_on_host)
    if adapts and budget.choice() is None:
        adapts, budget = False, needs(choice, ranks_on_host)
    yield from advice.memory_table(budget, bool(args.activations))
    yield ""
    yield from advice.verdict(passes, costs, times, ddp, job.ranks_per_node, budget, nccl, adapts)
    # An all-reduce of the weights gives an upper bound on the time to broadcast them.
    broadcast = all_reduce(parameters * job.dtype.itemsize)
    yield from advice.timeout(prediction.timeout_minutes(times[prediction.Format(1.0)], broadcast))


def _report(args: Arguments, rendezvous: Rendezvous, watchdog: Watchdog) -> Iterator[str]:
    rank, size, local_rank, _ = rendezvous.launch
    rendezvous.open()
    watchdog.follow_others()
    watchdog.progress("meeting the other ranks")
    flags = {f"--{k.replace('_', '-')}": v for k, v in args._asdict().items() if k != "timeout"}
    rendezvous.meet(args.backend, {"scape's version": __version__, "WORLD_SIZE": size, **flags})
    watchdog.progress("probing the other hosts")
    round_trips, hosts = rendezvous.round_trips(args.backend), rendezvous.hosts()
    yield f"All {size} ranks reach each other over TCP. The backend is {args.backend}."
    ranks_per_node = args.ranks_per_node or (_ranks_per_host(hosts) if len(hosts) > 1 else 1)
    if ranks_per_node is None:
        yield "Each rank counts as a node, since the hosts lack equally many consecutive ranks."

    watchdog.progress(f"connecting {args.backend}")
    tcp.bbr_from()  # raises if SCAPE_BBR is invalid
    device = _device(args.backend, local_rank)
    dist.init_process_group(
        args.backend, None, rendezvous.torch_timeout, size, rank, rendezvous.store
    )
    dtype = getattr(torch, args.dtype or "float32")
    job = Job(device, ranks_per_node or 1, watchdog.progress, dtype)
    yield from _links(job, rendezvous, round_trips)
    matmul_seconds, ways, lines = _transports(job)
    rates, kind = speeds.gather(job, rendezvous, matmul_seconds), "GPU" if ways else "CPU"
    yield from speeds.lines(rates, kind, job.ranks_per_node, args.micro_batches)
    yield from lines
    (own_host,) = (host for host in hosts if rendezvous.peers[rank] in host)
    yield from _prediction(job, args, len(own_host), ways)
    watchdog.progress("closing the connections")
    rendezvous.gather("done", None)
    dist.destroy_process_group()


def main(words: Sequence[str] | None = None) -> None:
    """Runs the check. Exits with status 1 if it finds a fault, and 2 for invalid arguments."""
    args, launch = parse(words)
    rendezvous = Rendezvous(launch, args.timeout)
    watchdog = Watchdog(rendezvous)
    try:
        for line in _report(args, rendezvous, watchdog):
            if launch.rank == 0:
                print(line, flush=True)
    except Exception as error:
        watchdog.fail(error)
    watchdog.stop()
