# SPDX-License-Identifier: Apache-2.0
"""Detects mistakes that would silently make a run differ from DistributedDataParallel."""

from __future__ import annotations

import warnings
import zlib
from collections.abc import Collection, Generator, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import compress

import torch
import torch.distributed as dist

from .._comm.collectives import objects_of
from .._comm.communicator import Communicator, as_bytes
from .._comm.lifeline import job_ranks
from .._comm.notices import announce
from .._comm.topology import Ranks, ranks_of
from .._engine.posts import Posts
from .._model.parallel import ModelParts, is_distributed, mesh_groups
from .._model.parameters import Parameter, local
from .._model.plain_sharding import PlainSharding
from .._model.rank_local import RankLocal
from .._model.storage import absence, expect_present
from .._model.tensor_table import checksum
from .._torch import internals
from .._torch.internals import plain_name
from .agreement import DIVISION, StepAgreement, differing
from .finite import FiniteBroadcast, nonfinite_counts
from .renormed_tables import RenormedTables

PERIOD = 128  # steps between audits, once the first ones have passed
READ_LAG = 3  # The host reads a GPU's flag this many steps late, so that it need not wait for it.
OFFLOADED = -(1 << 64)  # Replaces the checksum or fingerprint of a tensor that is not compared.
_EDIT_ALIKE = (
    "Each rank has its own gradients, so a method that edits weights by them, as AdaLoRA does, "
    "must first average them with dist.all_reduce(p.grad, dist.ReduceOp.AVG). Make every other "
    "edit on all ranks alike. For an Embedding with max_norm, pass the model as model="
)
_LISTED = 3  # A message quotes this many names.

# A check is a generator that yields a list of values once. It is sent back one Boolean per value,
# which says whether that value is equal on all replicas.
Check = Generator[Sequence[object], Sequence[bool], None]


def listed(names: Collection[str]) -> str:
    """Quotes the first few names for a message."""
    more = f" and {len(names) - _LISTED} more" if len(names) > _LISTED else ""
    return ", ".join(f"'{name}'" for name in list(names)[:_LISTED]) + more


def checksums(tensors: Sequence[torch.Tensor], device: torch.device) -> list[int]:
    """Returns the checksum() of each tensor as a Python int. Waits for the device."""
    sums = [torch.zeros((), dtype=torch.int64, device=device)]
    sums += [checksum(tensor).to(device, torch.int64) for tensor in tensors]
    return list(torch.stack(sums)[1:].tolist())


def _weight_checksums(tensors: Sequence[torch.Tensor], device: torch.device) -> list[int]:
    """Like checksums(), but returns OFFLOADED for a weight that is not in memory. Empty tensors
    count as offloaded, because some offloading libraries leave those behind."""
    present = [tensor.numel() > 0 and not absence(tensor) for tensor in tensors]
    sums = iter(checksums([*compress(tensors, present)], device))
    return [next(sums) if is_present else OFFLOADED for is_present in present]


def fingerprint(tensor: torch.Tensor) -> int:
    """Returns a CRC-32 of the tensor, computed on the host. Unlike checksum(), it distinguishes
    tensors with the same sum, such as two histograms."""
    if absence(tensor):
        return OFFLOADED
    return zlib.crc32(as_bytes(local(tensor).to_dense()).cpu().numpy())


def _is_finite(tensor: torch.Tensor) -> bool:
    return bool(local(tensor).to_dense().isfinite().all())


def _round_norm(gradients: Sequence[torch.Tensor]) -> float | None:
    """Returns the gradients' total norm if it is a round number (two significant digits), which
    suggests that they were clipped. Otherwise returns None."""
    norms = [g.norm().float() for g in gradients if g.is_floating_point()]
    norm = float(torch.stack(norms).norm()) if norms else 0.0
    limit = float(f"{norm:.2g}")
    return limit if abs(norm - limit) < 1e-4 * limit else None


class Audit:
    """Compares the ranks' gradients, weights and buffers, and warns once about each problem.
    Unequal weights and hyperparameters are errors.

    Audits run in steps 0, 1, 2, 4, ..., then every PERIOD steps, and whenever the ranks' samples of
    their weights differ. A buffer that is found to differ is broadcast in every later step. Tensors
    that any rank has offloaded are not compared.

    Attributes:
        suspects: the matrices that this rank has found constrained. The next audit makes that
            known to all ranks that have them, which switch their damping off.
        needs_repair: whether the last audit has found weights or buffers that a regroup would mend.
        has_run_out: whether this rank has no batches left under Join. It then misses the script's
            edits of the weights, until Join ends.
    """

    def __init__(
        self,
        replicas: Communicator,
        parts: ModelParts,
        parameters: Sequence[Parameter],
        rank_local: RankLocal,
        declared: PlainSharding,
        elsewhere: set[torch.Tensor],
    ) -> None:
        """`elsewhere` holds the parameters of other optimizers, which this audit ignores."""
        self._declared, self._elsewhere = declared, elsewhere
        self._replicas, self._parts, self._parameters = replicas, parts, parameters
        self._model, self._rank_local = rank_local.model, rank_local
        self._device = replicas.memory.device
        in_model = set(() if self._model is None else self._model.parameters())
        self._of_model = [p for p in parameters if p.tensor in in_model]
        # Maps (module, attribute) to the full name of each buffer that every step broadcasts.
        self._changing: dict[tuple[torch.nn.Module, str], str] = {}
        self._broadcast = FiniteBroadcast(replicas)
        self._warned: set[object] = set()
        self.suspects: set[Parameter] = set()
        self.tables = RenormedTables(replicas, self._model, parameters)
        self.restart()

    def restart(self) -> None:
        self.tables.restart()
        self._steps = 0
        self._due, self.needs_repair, self._suspects_weights = True, False, False
        self.has_run_out = False
        self._differences: torch.Tensor | None = None
        self._flags, self._agreements = Posts(READ_LAG), 0

    @property
    def may_wait(self) -> bool:
        """Whether this step can read tensors on the host at no extra cost, because it runs on the
        CPU or its audit synchronizes with the device anyway."""
        return bool(self._due or self._device.type == "cpu")

    def succeed(self, earlier: Audit, step: int) -> None:
        """Takes over from the audit `earlier` after a regroup, without repeating its warnings. From
        step PERIOD on, only the next step gets an extra audit, not steps 0, 1, 2, 4, ..."""
        self._warned, self._steps = earlier._warned, 0 if step < PERIOD else PERIOD

    def ignore(self, tensors: set[torch.Tensor]) -> None:
        """Adds to the parameters of other optimizers, which this audit ignores."""
        self._elsewhere = self._elsewhere | tensors

    def warn(self, text: str, topic: object = None) -> None:
        """Issues a warning at most once per `topic`, which defaults to the text itself."""
        if (topic or text) not in self._warned:
            self._warned.add(topic or text)
            warnings.warn(f"scape: {text}", stacklevel=2)

    def is_next_due(self) -> bool:
        step = self._steps
        is_early = step < PERIOD and step & (step - 1) == 0
        return step % PERIOD == 0 or is_early or self._suspects_weights

    def expect_buffers(self) -> None:
        """Raises RuntimeError if a buffer that the next step broadcasts is not in memory."""
        for place, name in self._changing.items():
            if (buffer := getattr(*place, None)) is not None:
                expect_present(buffer, f"buffer '{name}', which each step broadcasts,")

    def before_step(
        self, gradients: Sequence[torch.Tensor], has_gradient: bool, source: int, is_repaired: bool
    ) -> None:
        """Collective. Runs the audit if it is due, and broadcasts rank `source`'s values of the
        buffers that differ. `gradients` may hold checksums in place of freed gradients. Raises
        RuntimeError if the weights differ, unless a regroup will see to it that each `is_repaired`.
        """
        self._due = self.is_next_due()
        self._steps += 1
        if self._due:
            self.expect_equal_hyperparameters()
            own, self.needs_repair = self._rank_local.tensors(), False
            self._run(
                self._check_gradients(gradients, has_gradient),
                self._share_suspects(),
                self._check_parameters(own | self._elsewhere, is_repaired),
                self._find_changing_buffers(own),
            )
            self._suspects_weights = False
        self._broadcast_buffers(source)

    def share_buffers(self, source: int) -> None:
        """Collective. Finds and broadcasts the buffers that differ between ranks. A step that does
        not update the weights calls this instead of before_step()."""
        self._run(self._find_changing_buffers(self._rank_local.tensors()))
        self._broadcast_buffers(source)

    def _broadcast_buffers(self, source: int) -> None:
        if self._changing:
            self._broadcast.run([getattr(*place) for place in self._changing], source)

    def note_agreement(self, agreement: StepAgreement) -> None:
        """Takes a step's all-reduced message, without waiting for the device. If the weights or the
        hyperparameters differ, it asks for an audit."""
        differences = agreement.differences()
        differ = agreement.weights_differ() | differences.any()
        self._flags.post(self._agreements, differ.reshape(1))
        self._suspects_weights |= any(
            self._flags.read(self._agreements - READ_LAG * differ.is_cuda)
        )
        self._agreements += 1
        self._add_differences(differences)

    def _add_differences(self, differences: torch.Tensor) -> None:
        if self._differences is not None and self._differences.shape == differences.shape:
            differences |= self._differences
        self._differences = differences

    def expect_equal_hyperparameters(self) -> None:
        """Raises RuntimeError, on all replicas, if those of a step since the last call have
        differed between them. Waits for the device."""
        differences, self._differences = self._differences, None
        if differences is None or not (found := differing(differences)):
            return
        self._suspects_weights, self._flags = False, Posts(READ_LAG)
        option, group = found[0]
        if option == DIVISION:
            raise RuntimeError(
                f"scape: {option} differs between ranks, so the step's batch was wrong. All ranks "
                "must call micro_batches() with the same arguments, and none may run out under Join"
            )
        names = [p.name for p in self._parameters if p.group == group]
        where = "" if group is None else f" of group {group} ({listed(names)})"
        raise RuntimeError(
            f"scape: {option}{where} differs between ranks; set it alike on all of them, and give "
            "a scheduler that follows the loss the mean over the ranks"
        )

    def check_rank_local(self, parameters: Sequence[Parameter]) -> None:
        """Collective. Warns if these rank-local parameters are equal on all ranks, which suggests
        that a load overwrote them. Call it after loading a state that lacks their values."""
        sums = _weight_checksums([p.tensor for p in parameters], self._device)
        same = sums and self._replicas.size > 1 and self._same(self._replicas.group, sums)
        if same and set(sums) != {OFFLOADED}:
            self.warn(
                f"the rank-local {listed([p.name for p in parameters])} are the same on all ranks, "
                "and the loaded state does not have each rank's own; restore those yourself"
            )

    def check_rank_local_shapes(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Collective. Warns if rank-local tensors differ in shape between ranks, which breaks
        frameworks that load rank 0's model on every rank."""
        shapes = {name: tuple(tensor.shape) for name, tensor in tensors.items()}
        if unlike := self._differing(self._replicas.group, shapes):
            self.warn(
                f"the rank-local {listed(unlike)} have other shapes on other ranks or are missing "
                "there, so the framework will fail to load rank 0's model from a checkpoint"
            )

    def _run(self, *checks: Check) -> None:
        """Runs the checks, and compares all their values between the replicas in one message."""
        asked = [next(check) for check in checks]
        answers = iter(self._replicas.same([value for values in asked for value in values]))
        for check, values in zip(checks, asked):
            with suppress(StopIteration):
                check.send([next(answers) for _ in values])

    def _check_gradients(self, gradients: Sequence[torch.Tensor], has_gradient: bool) -> Check:
        """Warns if the gradients are missing, already averaged, or clipped separately by each rank.
        Clipping shows as different gradients whose norms are all the same round number."""
        sums = checksums(gradients, self._device)
        limit = _round_norm(gradients) if self._replicas.size > 1 else None
        same, same_limit = yield (sums, has_gradient), limit
        if not same:
            if same_limit and limit:
                self.warn(
                    f"each rank's own gradient seems to have been clipped to {limit}, where DDP's "
                    "mean gradient would be; remove clip_grad_norm_ and pass max_grad_norm",
                    "clipped",
                )
        elif not has_gradient:
            self.warn(
                "no parameter has a gradient on any rank, so this step trains nothing; with FSDP2 "
                "on a 2-D mesh, do not turn its all-reduce off, but shard over the inner dimension"
            )
        elif any(sums) and self._replicas.size > 1 and all(map(_is_finite, gradients)):
            self.warn(
                "all ranks have the same gradient. If it was averaged already, all of it still "
                "crosses the network, which report() does not count: remove "
                "DistributedDataParallel, shard FSDP2 over the inner mesh dimension alone, or use "
                "scape.integrations under Trainer, Accelerate and Lightning. Otherwise give each "
                "rank its own data"
            )

    def _share_suspects(self) -> Check:
        """Marks the matrices that any replica suspects, and the next step's engines follow. That
        waits while a rank has run out under Join, because new engines refuse unequal weights."""
        marks = [p.is_constrained or p in self.suspects for p in self._parameters]
        same_marks, are_all_active = yield marks, self.has_run_out
        if not are_all_active:
            return
        self._constrain([*compress(self._parameters, marks)])
        if not same_marks:
            by_index = {str(i): p for i, p in enumerate(self._parameters)}
            self._share_constraints(self._replicas.group, by_index)

    def _share_constraints(
        self, group: dist.ProcessGroup | None, copies: Mapping[str, Parameter]
    ) -> None:
        """Collective. Marks the `copies` that any rank of `group` has marked."""
        marked = self._differing(group, {key: p.is_constrained for key, p in copies.items()})
        self._constrain([copies[key] for key in marked if key in copies])

    def _constrain(self, parameters: Sequence[Parameter]) -> None:
        names = [p.name for p in parameters if not p.is_constrained]
        for p in parameters:
            p.is_constrained = True
        if names and self._replicas.rank == 0:
            announce(
                f"damping is now off for {listed(names)}, which the script masks, clamps or "
                "renormalizes between steps"
            )

    def _check_parameters(self, own: set[torch.Tensor], is_repaired: bool) -> Check:
        held = {p.tensor: p.name for p in self._parameters if p.listed}
        names = dict(held)
        if self._model is not None:
            named = {p: plain_name(name) for name, p in self._model.named_parameters()}
            foreign = (p for p in named if p.requires_grad and p not in held and p not in own)
            names.update({p: named[p] for p in foreign})
            if gone := [p.name for p in self._of_model if p.listed and p.tensor not in named]:
                self.warn(
                    f"the model no longer has the {listed(gone)} that the optimizer trains; make "
                    "the optimizer after replacing parameters"
                )
        sums = dict(zip(names, _weight_checksums(list(names), self._device)))

        by_name = {names[p]: sums[p] for p in names if p not in self.tables.known}
        (same,) = yield (by_name,)
        apart = [] if same else self._keys_apart(self._replicas.group, by_name)
        tensors = {name: p for p, name in names.items()}
        if others := [name for name in apart if tensors.get(name) not in held]:
            raise RuntimeError(
                f"scape: the ranks have different {listed(others)}, which this optimizer does not "
                "train, so nothing averages their gradients. For a second optimizer, call "
                "average_gradients(that optimizer), and name in rank_local what is meant to differ"
            )
        if apart and not any(self._replicas.gather_objects(self.has_run_out)):
            self.needs_repair = True
            if not is_repaired:
                raise RuntimeError(
                    f"scape: the ranks have different {listed(apart)}. {_EDIT_ALIKE}"
                )
        self._expect_equal_copies(names, sums)

    def before_save(self, pending: StepAgreement | None) -> None:
        """Collective. Raises RuntimeError for the differences that only the next audit would find,
        but for those between the replicas' weights. `pending` is that of a delayed step."""
        if pending is not None:
            self._add_differences(pending.differences())
        if self._parts.meshes or self._declared.tied_groups:
            names = {p.tensor: p.name for p in self._parameters if p.listed}
            sums = _weight_checksums([*names], self._device)
            self._expect_equal_copies(names, dict(zip(names, sums)))
        self.expect_equal_hyperparameters()

    def _expect_equal_copies(
        self, names: Mapping[torch.Tensor, str], sums: Mapping[torch.Tensor, int]
    ) -> None:
        sums = {**sums, **dict.fromkeys(self.tables.known, OFFLOADED)}
        # All groups are compared first, since a rank may be in one that has found nothing.
        if faults := [*self._compare_copies(names, sums)]:
            raise RuntimeError(f"scape: {faults[0]}")

    def _compare_copies(
        self, names: Mapping[torch.Tensor, str], sums: Mapping[torch.Tensor, int]
    ) -> Iterator[str]:
        """Collective. Describes the replicated or tied parameters that differ between the ranks of
        this model replica, and sees to it that copies are damped alike."""
        split = {p.tensor: p.split for p in self._parameters}
        split = {**self._declared.split_over(t for t in names if t not in split), **split}

        def is_copied(p: torch.Tensor, ranks: Ranks) -> bool:
            if is_distributed(p):
                return ranks in map(ranks_of, mesh_groups(p, replicated=True))
            return ranks not in map(ranks_of, split[p])

        for ranks, group in self._parts.meshes.items():
            copies = {names[p]: sums[p] for p in names if is_copied(p, ranks)}
            self._share_constraints(
                group, {p.name: p for p in self._parameters if p.name in copies}
            )
            if apart := self._drifted(group, copies):
                yield (
                    f"ranks {list(ranks)} have different {listed(apart)}, which the gradient norm "
                    "takes for copies; give them the same values and gradients on all these ranks, "
                    "or name them in split"
                )
        for group in self._declared.tied_groups:
            tied = {str(i): p for i, p in enumerate(p for p in self._parameters if p.tied is group)}
            stages = self._parts.tied.get(group, group)
            self._share_constraints(stages, tied)
            places = self._drifted(stages, {i: sums.get(p.tensor) for i, p in tied.items()})
            if apart := [tied[i].name for i in places]:
                yield (
                    f"ranks {list(ranks_of(group))} have different {listed(apart)}, which are "
                    "tied; give the copies the same values and options, and sum their gradients "
                    "over these ranks before step()"
                )

    def _drifted(self, group: dist.ProcessGroup, sums: Mapping[str, object]) -> list[str]:
        """Returns the copies that differ, unless a regroup is about to repair one of the ranks."""
        apart = self._differing(group, sums)
        return [] if apart and any(objects_of(group, self.needs_repair)) else apart

    def _find_changing_buffers(self, own: set[torch.Tensor]) -> Check:
        if self._model is None or self._rank_local.all_buffers:
            self._changing = {}
            yield ()
            return
        places = {
            f"{prefix}.{name}": (module, name)
            for prefix, module in self._model.named_modules()
            for name, buffer in module.named_buffers(recurse=False)
            if name not in internals.non_persistent_buffers(module)
            and buffer not in own
            and buffer.layout == torch.strided
            and not is_distributed(buffer)
        }
        buffers = [getattr(*place) for place in places.values()]
        group = self._replicas.group
        shapes = {name: (*b.shape, str(b.dtype)) for name, b in zip(places, buffers)}
        prints = {
            name: fingerprint(buffer)
            for (name, place), buffer in zip(places.items(), buffers)
            if place not in self._changing
        }
        flawed = [*nonfinite_counts(dict(zip(places, buffers)))]
        same_shapes, same_prints = yield shapes, (prints, flawed)
        if not same_prints:
            self._name_flawed_buffers(flawed)
        if unlike := [] if same_shapes else self._keys_apart(group, shapes):
            self.warn(
                f"the buffers {listed(unlike)} have other shapes on other ranks and are not synced"
            )
        apart = [] if same_prints else self._keys_apart(group, prints)
        self._changing = {
            place: plain_name(name.lstrip("."))
            for name, place in places.items()
            if name not in unlike and (name in apart or place in self._changing)
        }

    def _name_flawed_buffers(self, own: list[str]) -> None:
        """Warns about buffers that are non-finite on rank 0 but not on all ranks, because the
        broadcast from rank 0 cannot repair them. `own` names this rank's non-finite buffers."""
        first, *others = objects_of(self._replicas.group, own)
        if names := [name for name in first if any(name not in theirs for theirs in others)]:
            self.needs_repair = True
            self.warn(
                f"rank {job_ranks(self._replicas.group)[0]} has an Inf or a NaN in the buffers "
                f"{listed([plain_name(name.lstrip('.')) for name in names])}, where the other "
                "ranks keep their own values"
            )

    def _same(self, group: dist.ProcessGroup | None, value: object) -> bool:
        of_replicas = group is self._replicas.group
        comm = self._replicas if of_replicas else Communicator(group, self._device)
        return comm.same([value])[0]

    def _differing(self, group: dist.ProcessGroup | None, own: Mapping[str, object]) -> list[str]:
        return [] if self._same(group, own) else self._keys_apart(group, own)

    def _keys_apart(self, group: dist.ProcessGroup | None, own: Mapping[str, object]) -> list[str]:
        """Collective. Returns the keys whose values differ between the ranks. It leaves out a
        tensor that some rank has offloaded, since that one cannot be compared."""
        every = objects_of(group, own)
        keys = dict.fromkeys(key for values in every for key in values)
        found = {key: {values.get(key) for values in every} for key in keys}
        return [key for key, values in found.items() if len(values) > 1 and OFFLOADED not in values]
