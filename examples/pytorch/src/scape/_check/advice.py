# SPDX-License-Identifier: Apache-2.0
"""Formats the predicted step times and memory use, and the resulting recommendation."""

import math
from collections.abc import Iterator, Mapping, Sequence

from .memory import Budget, Residual
from .prediction import (
    ADAPTIVE,
    AS_GOOD,
    MATMUL_SHARE,
    RECIPE,
    RECIPE_NAMES,
    RECIPES,
    SLOW_LINKS,
    Cost,
    Format,
    Message,
    Passes,
    Times,
    Transport,
    choose,
    hides_network,
)


def per_peer(connections: int) -> str:
    return f"{connections} connection{'s' * (connections > 1)} per peer"


def transport_table(
    alone: float, transports: Sequence[Transport], ranks_per_node: int
) -> Iterator[str]:
    yield f"\nA matmul takes {1e3 * alone:.3f} ms alone, and beside a transfer between nodes:"
    yield "  transport         ms  times as long  compute lost*  Mbit/s per node"
    for each in transports:
        rate = 8e-6 * ranks_per_node * each.exchange.sizes[-1] / each.exchange.seconds[-1]
        yield (
            f"  {'host' if each.on_host else 'NCCL':<9} {1e3 * alone * each.slowdown:10.3f} "
            f"{each.slowdown:14.2f} {100 * each.contention:12.0f} % {rate:16.1f}"
        )
    yield f"  * of the transfer's time, assuming that {MATMUL_SHARE:.0%} of the compute is matmuls"
    if transports[-1].on_host:
        connections = per_peer(transports[-1].connections)
        yield f"  The host's rate is that of {connections}, and includes its copies over PCIe."


def transport_verdict(best: Transport, times: Sequence[float], step: str) -> Iterator[str]:
    """Yields nothing unless both transports were timed. `times` are those of `step`."""
    if len(times) > 1:
        yield f"With delay=1, {step} takes {times[0]:.3f} s over NCCL,"
        advice = 'Use transport="host"' if best.on_host else 'Pass transport="nccl"'
        yield f"and {times[1]:.3f} s through the host. {advice}."


def message_lines(message: Message, wanted: float, ranks_per_node: int) -> Iterator[str]:
    """`wanted` is the length of the recipe's longest message, in bytes per rank."""
    size, seconds, pause, paused, connections = message
    way = "NCCL" if connections is None else per_peer(connections)
    yield f"\nThe recipe's longest message has {ranks_per_node * wanted / 1e6:.3f} MB per node."
    timed = "It takes" if size >= wanted else f"{ranks_per_node * size / 1e6:.3f} MB of it take"
    rate = 8e-6 * ranks_per_node * size / seconds
    yield f"{timed} {seconds:.3f} s over {way}, which is {rate:.1f} Mbit/s with the latency."
    yield f"After a pause of {pause:g} s, that is {paused:.3f} s."


def table(
    costs: Mapping[Format, Cost], times: Mapping[Format, Times], ddp: float, ranks_per_node: int
) -> Iterator[str]:
    yield "  density  MB per node       plain  overlap_backward      delay=1"
    for sent, cost in costs.items():
        megabytes = ranks_per_node * (2 * cost.value_bytes + cost.mask_bytes) / 1e6
        plain, overlap, delay = times[sent]
        name = f"{sent.density:g}" + "*" * (sent == SLOW_LINKS)
        yield f"  {name:<7} {megabytes:12.3f} {plain:11.3f} {overlap:17.3f} {delay:12.3f}"
    yield f"  * for slow links: {SLOW_LINKS.wire}, in blocks of {SLOW_LINKS.block_length}"
    yield f"  DDP with the bfloat16 hook and its best bucket size: {ddp:.3f}"


def memory_table(budget: Budget, has_activations: bool) -> Iterator[str]:
    counted = "with activations" if has_activations else "without --activations"
    yield f"\nA rank has {budget.device / 1e9:.2f} GB free. It needs these GB, {counted}:"
    yield "  fits     model  optimizer       left  with"
    rows = {each.arguments() or "scape": need for each, need in budget.sparse.items()}
    for name, need in {**rows, "DDP and AdamW": budget.ddp}.items():
        sizes = need.model, need.optimizer, budget.device - need.model - need.optimizer
        columns = "".join(f"{size / 1e9:11.2f}" for size in sizes)
        host = f" (and {need.offloaded / 1e9:.2f} of {budget.host / 1e9:.2f} on the host)"
        fits = "yes" if budget.fits(need) else "no"
        yield f"  {fits:3}{columns}  {name}{host if need.offloaded else ''}"
    if any(math.isinf(need.optimizer) for need in budget.sparse.values()):
        yield "  The model exceeds scape's limit on the length of a shard; split it."


def timeout(minutes: int) -> Iterator[str]:
    yield f"A dense step or a broadcast needs at least timeout=timedelta(minutes={minutes}) in"
    yield "init_process_group; torch's default is 10 minutes on NCCL, and 30 on gloo. Add the time"
    yield "for which one rank may compile, evaluate or save while the others wait."


def _call(choice: Format, ranks_per_node: int, residual: Residual, on_nccl: bool = False) -> str:
    """Names the recipe, and only the options that differ from it."""
    lr = "2 * lr" if choice == SLOW_LINKS else "lr"
    lines = [f'model.parameters(), lr={lr}, betas=betas, recipe="{RECIPE_NAMES[choice]}"']
    if saving := residual.arguments():
        lines.append(saving)
    if on_nccl:
        lines.append('transport="nccl"')
    further = "model=model, max_grad_norm=1.0"
    if ranks_per_node > 1:
        further += f", ranks_per_node={ranks_per_node}"
    start = "  scape.SparseAdamW("
    return start + f",\n{' ' * len(start)}".join([*lines, further]) + ")"


def verdict(
    passes: Passes,
    costs: Mapping[Format, Cost],
    times: Mapping[Format, Times],
    ddp: float,
    ranks_per_node: int,
    budget: Budget,
    on_nccl: bool = False,
    adapts: bool = False,
) -> Iterator[str]:
    """`adapts` says that `budget` is that of the adaptive recipe, which then takes the place of the
    one for slow links. At that one's density, it sends the same."""
    timed = choose(passes, costs, times)
    choice, cost, seconds = ADAPTIVE if adapts else timed, costs[timed], times[timed].delay
    residual, ddp_fits = budget.choice(), budget.fits(budget.ddp)
    if ddp <= AS_GOOD * seconds and ddp_fits:
        yield f"DDP is as good: {ddp:.3f} s per step, against scape's {seconds:.3f} s."
        return
    if residual is None:
        others = ", but it does with DDP" if ddp_fits else " or DDP"
        yield f"The model does not fit the memory with scape{others}."
        if min(need.model for need in budget.sparse.values()) < budget.device:
            yield "More nodes, or more ranks per node, make the optimizer smaller."
        yield "16-bit weights, or sharding within a node (FSDP2), make the model smaller."
        return
    if ddp <= AS_GOOD * seconds:
        yield "DDP would be at least as fast, but does not fit the memory."
    name = {SLOW_LINKS: "recipe for slow links", ADAPTIVE: "adaptive recipe"}.get(choice, "recipe")
    beside = cost.pack + cost.shard + cost.select
    if not hides_network(passes, cost, times[timed]):
        yield f"No recipe hides this network; longer steps would. The best is the {name}:"
    elif beside > passes.seconds:
        yield f"With the {name}, this rank's device limits the step, and not the network:"
    else:
        yield f"The {name} hides this network:"
    yield _call(choice, ranks_per_node, residual, on_nccl)
    yield "lr and betas are your AdamW's. Call deliver() after the last step."
    yield f"A step takes {seconds:.3f} s, which is {ddp / seconds:.1f} times as fast as DDP."
    if adapts:
        yield f"That is at density {timed.density}. A run chooses its own, by the link."
    yield f"Of that, the optimizer's update takes {cost.update:.3f} s on this rank's device."
    if beside > passes.seconds:
        yield f"The optimizer's background work takes {beside:.3f} s, which outlasts the compute."
        yield "More micro-batches per step would hide it."
    warm_up = RECIPES[RECIPE_NAMES[choice]]["ramp_steps"]
    why = "wait for the network" if adapts else "send more and wait for the network"
    yield f"The first {warm_up} steps are slower, since they {why}."
    if residual.is_offloaded:
        yield "These times leave out the residual's transfers between the host and the GPU."
    if choice != RECIPE:
        yield f"It may end at a higher loss than density {RECIPE.density}, which more gradient"
        yield "accumulation would allow."
