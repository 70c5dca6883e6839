# SPDX-License-Identifier: Apache-2.0
"""The text of a prediction."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from .prediction import (
    AS_GOOD,
    RECIPE,
    SLOW_LINKS,
    Cost,
    Format,
    Passes,
    Times,
    choose,
    hides_network,
)


def table(
    costs: Mapping[Format, Cost], times: Mapping[Format, Times], ddp: float, ranks_per_node: int
) -> Iterator[str]:
    yield "  density  MB per node  no overlap  overlap_backward  and delay=1"
    for sent, cost in costs.items():
        megabytes = ranks_per_node * (2 * cost.value_bytes + cost.mask_bytes) / 1e6
        plain, overlap, delay = times[sent]
        name = f"{sent.density:g}" + "*" * (sent == SLOW_LINKS)
        yield f"  {name:<7} {megabytes:12.3f} {plain:11.3f} {overlap:17.3f} {delay:12.3f}"
    yield f"  * for slow links: {SLOW_LINKS.wire}, in blocks of {SLOW_LINKS.block_length}"
    yield f"  DDP with the bfloat16 hook and its best bucket size: {ddp:.3f}"


def _call(choice: Format, ranks_per_node: int) -> str:
    lr = "lr" if choice == RECIPE else "2 * lr"
    lines = [f"model.parameters(), lr={lr}, betas=betas, damping={choice.damping}, delay=1"]
    if choice != RECIPE:
        lines.append(
            f'density={choice.density:g}, wire="{choice.wire}", block_length={choice.block_length}'
        )
    further = "model=model, max_grad_norm=1.0, overlap_backward=True"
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
) -> Iterator[str]:
    choice = choose(passes, costs, times)
    cost, seconds = costs[choice], times[choice].delay
    if ddp <= AS_GOOD * seconds:
        yield f"DDP is as good: {ddp:.3f} s per step, against scape's {seconds:.3f} s."
        return
    name = "recipe" if choice == RECIPE else "recipe for slow links"
    if hides_network(passes, cost, times[choice]):
        yield f"The {name} fits:"
    else:
        yield f"No recipe hides this network; longer steps would. The best is the {name}:"
    yield _call(choice, ranks_per_node)
    yield "lr and betas are your AdamW's. Call deliver() after the last step."
    yield f"A step takes {seconds:.3f} s, which is {ddp / seconds:.1f} times as fast as DDP."
    yield f"Of that, the optimizer's update takes {cost.update:.3f} s on this rank's device."
    if choice != RECIPE:
        yield f"It may end at a higher loss than density {RECIPE.density}, which more gradient"
        yield "accumulation would allow."
