# SPDX-License-Identifier: Apache-2.0
from __future__ import annotations

from contextlib import nullcontext
from functools import wraps
from numbers import Integral
from typing import Any, Callable, Iterable, TypeVar, cast

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from . import topology
from .adamw_state import AdamWState, export_state, is_adamw_state
from .audit import Audit, listed
from .communicator import Communicator, expect_agreement, expect_backend
from .engine import expect_kernels
from .groups import Settings, check_density, settings_of, unsupported
from .listing import Listing
from .local_optimizer import LocalOptimizer
from .local_state import OverwriteWarning
from .parallel import ModelParts
from .parameters import local, with_placeholders
from .planner import extend_default_planner
from .rank_local import Entry, RankLocal, entries_of
from .second_optimizer import SecondOptimizer
from .state import (
    KEY,
    Part,
    SavedState,
    find_parts,
    gather_parts,
    has_placeholders,
    own_parts,
    plain_options,
)
from .survey import Survey
from .sync import Sync

Self = TypeVar("Self", bound="SparseOptimizer")
Method = TypeVar("Method", bound=Callable[..., Any])


def _on_own_device(method: Method) -> Method:
    """Kernels and NCCL use the current GPU, which a script may have changed."""

    @wraps(method)
    def guarded(self: SparseOptimizer, *args: Any, **kwargs: Any) -> Any:
        device = self._survey.device
        with torch.cuda.device(device) if device.type == "cuda" else nullcontext():
            return method(self, *args, **kwargs)

    return cast(Method, guarded)


def _refuse_step(replaced: torch.optim.Optimizer, *_: object) -> None:
    if not replaced.state:  # else the run has switched back
        raise RuntimeError(
            "scape: this AdamW was replaced and would use one rank's gradient; step the optimizer "
            "that from_optimizer or the framework returned"
        )


class SparseOptimizer(torch.optim.Optimizer):
    """In place of DistributedDataParallel and an optimizer: the model is not wrapped, `backward`
    sends nothing, and `step` takes every rank's own gradient and leaves equal weights on all.

    Every rank makes one with the same arguments, after `init_process_group`. All then have the
    weights of rank 0, except for rank-local ones.

    Args:
        params: as for torch.optim; float32, bfloat16 or float16, plain tensors or DTensors. Groups
            may have their own `lr`, `weight_decay`, `betas`, `eps`, `maximize` and `density`, and
            schedulers may change them, alike on all ranks: one that follows the loss needs the mean
            over the ranks. What needs no gradient by now is left alone, and what is listed twice
            is stepped once.
        lr: learning rate; that of the dense optimizer is right.
        betas: decay of the running means of gradient and squared gradient. torch.optim has 0.999 for
            the second by default.
        eps: added to the root.
        weight_decay: decoupled.
        density: share of the parameters that are sent in a step; 1 is the dense optimizer. Tensors
            of one dimension are always sent.
        ramp_steps: steps in which the density falls from 1: a quarter of the run, half of it for a
            density of 1 %. Has to be given where the density is below 1.
        max_grad_norm: clips the norm of the ranks' mean gradient, as `clip_grad_norm_` does behind
            DistributedDataParallel. Below a density of 1, or with quantization, it is the norm of
            what is sent, after each rank has clipped its own gradient to P times the limit.
            `math.inf` only measures it. The attribute of this name may be set between steps.
        wire: "float4", "float8", "bfloat16" or "float32", for every value sent. What rounding
            leaves out is sent later.
        process_group: the ranks that each have a copy of the model; all by default. Where it is
            split too, as by FSDP2, the ranks with the same part.
        model: give it, and its buffers and its parameters that are not trained here become those of
            rank 0 too, and errors and saved states name the parameters: give it always or never.
            It also lets the optimizer warn of parameters that come to differ between ranks.
        block_length: 8 or 16 selects runs of so many neighbouring parameters (block top-k), which
            makes the step faster and the mask smaller, at some cost in loss. 1 selects singly.
        ranks_per_node: above 1, hierarchical sync: so many consecutive ranks average their
            gradients densely, and each syncs one slice of the model sparsely with the other nodes.
            "auto" counts the ranks of each node. All nodes must have equally many. Not with FSDP2,
            nor with a process_group of only some ranks.
        overlap_masks: whether the next mask's all-gather may still run when `step` returns. NCCL
            can deadlock if another group is used meanwhile, so by default it may only where the
            optimizer uses the default group alone. Results do not depend on it.
        pipeline_group: one rank of each pipeline stage, this one included. All stages then share
            one gradient norm and one decision to skip a step.
        lag: steps between the selection of a mask and its use. 0 gathers masks synchronously;
            values above 1 hurt convergence. A saved state needs the same lag.
        offload_residual: keeps the error-feedback residual, 4 bytes per parameter, in pinned host
            memory, which a step on a GPU then reads and writes over the bus.
        broadcast_buffers: as DistributedDataParallel's: each step gives all ranks rank 0's values
            of the persistent buffers of `model` that differ, such as BatchNorm's statistics.
            False makes all buffers rank-local, from the start.
        rank_local: the parameters and buffers of which each rank has its own, such as experts:
            tensors, modules, or their names in `model`, where `*` matches any text. What
            DistributedDataParallel is told to ignore counts too. They are never sent, parameters
            are updated with this rank's gradient, and the optimizer's state holds their values.
    """

    _rule: str
    _rank_local: RankLocal
    _step_supports_amp_scaling = True  # GradScaler calls step() whatever it finds

    def __init__(
        self,
        params: Iterable[Any],
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.95),
        eps: float = 1e-8,
        weight_decay: float = 0.01,
        *,
        density: float = 0.1,
        ramp_steps: int | None = None,
        max_grad_norm: float | None = None,
        wire: str = "float4",
        process_group: dist.ProcessGroup | None = None,
        model: torch.nn.Module | None = None,
        block_length: int = 1,
        ranks_per_node: int | str = 1,
        overlap_masks: bool | None = None,
        pipeline_group: dist.ProcessGroup | None = None,
        lag: int = 1,
        offload_residual: bool = False,
        broadcast_buffers: bool = True,
        rank_local: Entry | Iterable[Entry] | None = None,
    ) -> None:
        if not dist.is_initialized():
            raise RuntimeError("scape: call torch.distributed.init_process_group first")
        self.max_grad_norm = max_grad_norm
        self._options = {
            "rule": self._rule,
            "density": density,
            "ramp_steps": -1 if ramp_steps is None else ramp_steps,
            "beta1": betas[0],
            "beta2": betas[1],
            "epsilon": eps,
            "wire": str(wire),
            "block_length": block_length,
            "lag": lag,
            "offload_residual": bool(offload_residual),
        }
        self._overwrite_warning: OverwriteWarning | None = None
        self._process_group, self._pipeline_group = process_group, pipeline_group
        self._ranks_per_node, self._overlap_masks = ranks_per_node, overlap_masks
        error = None
        try:
            check_density(density)
            for name in ("ramp_steps", "lag"):
                if not isinstance(self._options[name], Integral):
                    raise TypeError(f"{name} is {self._options[name]}, expected a whole number")
            if lag < 0:
                raise ValueError(f"lag is {lag}, expected 0 or more")
            if not isinstance(block_length, Integral) or block_length not in (1, 8, 16):
                raise ValueError(f"block_length is {block_length!r}, expected 1, 8 or 16")
            if isinstance(model, DistributedDataParallel):
                raise ValueError(
                    "model is a DistributedDataParallel; hand over its module, and remove DDP"
                )
            self._rank_local = RankLocal(model, entries_of(rank_local), not broadcast_buffers)
            defaults = {"lr": lr, "weight_decay": weight_decay, "betas": betas, "eps": eps}
            super().__init__(params, defaults)
        except (TypeError, ValueError) as e:
            error = e
        self._build(error)
        extend_default_planner()

    @classmethod
    def from_optimizer(cls: type[Self], optimizer: torch.optim.AdamW, **options: Any) -> Self:
        """Takes the place of a torch.optim.AdamW, also in the middle of a run. Every rank calls it.

        Both then share `param_groups`, so schedulers keep working. The moments move here and leave
        `optimizer` empty; it refuses to step until it has loaded a state. `options` are the keyword
        arguments of this class.
        """
        if not isinstance(optimizer, torch.optim.AdamW):
            raise TypeError(f"scape: expected a torch.optim.AdamW, got {type(optimizer).__name__}")
        names = ("lr", "betas", "eps", "weight_decay")
        if given := [name for name in names if name in options]:
            raise TypeError(f"scape: {given[0]} comes from the optimizer's groups; set it there")
        lr, betas, eps, weight_decay = (optimizer.defaults[name] for name in names)
        self = cls(optimizer.param_groups, lr, (*map(float, betas),), eps, weight_decay, **options)
        self.param_groups = optimizer.param_groups
        if optimizer.state:
            self.load_state_dict(optimizer.state_dict())
            optimizer.state.clear()
        optimizer.register_step_pre_hook(_refuse_step)
        optimizer._opt_called = True  # or its schedulers warn that it has not stepped
        return self

    def _build(self, error: Exception | None = None) -> None:
        """Collective. Takes over what the groups list, or raises on all ranks if one cannot."""
        group, ranks_per_node = self._process_group, self._ranks_per_node
        facts = {**self._options, "max_grad_norm": self.max_grad_norm or 0.0}
        facts["ranks_per_node"] = ranks_per_node
        try:
            if error is not None:
                raise error
            facts["broadcast_buffers"] = not self._rank_local.all_buffers
            for g, values in enumerate(self._settings()):
                facts.update({f"{name} of group {g}": x for name, x in values._asdict().items()})
            survey = Survey(self.param_groups, self._rank_local, group)
            expect_backend(group, survey.device)
            if survey.device.type == "cuda":
                expect_kernels()
            topology.check_request(ranks_per_node, group, bool(survey.split))
            facts.update(survey.facts())
            parts = ModelParts(group, self._pipeline_group)
            parts.include(p.tensor for p in survey.synced)
        except (TypeError, ValueError) as e:
            error = e
        expect_agreement([group], facts, error)
        if parts.pipeline is not None:
            expect_agreement([parts.pipeline], {"max_grad_norm": self.max_grad_norm})

        replicas = Communicator(group, survey.device)
        self._survey, self._node_size = survey, topology.node_size(ranks_per_node, group)
        own = LocalOptimizer(survey.local, self._rank_local, self._rule, replicas)
        self._start(replicas, parts, own, placeholders=False)
        for tensor in survey.others.values():
            replicas.broadcast(local(tensor))
        self._warn_of_ignored_options()
        if unknown := self._rank_local.unknown_marks():
            self._audit.warn(
                f"DDP's list of what to ignore has {listed(unknown)}, which is no parameter or "
                "buffer and has no effect; rank_local also takes modules and patterns"
            )
        self._has_state, self._removed_entries = False, 0
        self._consolidated: dict[str, Any] | None = None
        self.state.clear()
        # The moments are sharded, so these are placeholders. Removing one resets a parameter.
        self.state.update({p.tensor: {KEY: 0} for p in self._parameters})

    def _start(
        self, replicas: Communicator, parts: ModelParts, own: LocalOptimizer, placeholders: bool
    ) -> None:
        """Collective. Makes the buckets, with a state before the first step."""
        survey = self._survey
        synced = with_placeholders(survey.entries, survey.synced) if placeholders else survey.synced
        audit = Audit(replicas, parts, synced, self._rank_local)
        sync = Sync(synced, own, replicas, parts, audit, self._node_size, self._overlap_masks)
        sync.start({**self._options, "max_norm": self.max_grad_norm or 0.0}, self._settings())
        for second in self._sync.second if hasattr(self, "_sync") else ():
            sync.add_second(second)
        self._sync: Sync = sync
        self._audit, self._placeholders = audit, placeholders
        self._parameters = [p for p in (*synced, *own.parameters) if not p.placeholder]
        self._listing = Listing(self.param_groups, sync.buckets, own.parameters)

    def __getstate__(self) -> dict[str, Any]:
        raise TypeError("scape: an optimizer cannot be copied or pickled; use state_dict()")

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        if hasattr(self, "_sync"):
            raise RuntimeError("scape: parameters cannot be added; make a new optimizer with them")
        super().add_param_group(param_group)

    @_on_own_device
    def average_gradients(self, optimizer: torch.optim.Optimizer) -> None:
        """Does for a second optimizer, such as Muon, what DistributedDataParallel did: from now on
        its gradients are averaged densely before each of its steps. Every rank calls it, once.
        Rank-local parameters keep their own values and gradients.

        With `max_grad_norm` or a GradScaler, call scape's `step` first, after the same backward
        pass: it then clips the gradients of both by their joint norm. When scape skips a step, or
        the averaged gradients are not finite, they are set to None, so that `optimizer` skips too.
        On GPUs its step waits for the device to find out.
        """
        known = [second.optimizer for second in self._sync.second]
        if isinstance(optimizer, SparseOptimizer) or optimizer in known:
            raise ValueError("scape: the gradients of this optimizer are averaged already")
        theirs = [p for group in optimizer.param_groups for p in group["params"]]
        in_both = set(theirs)
        if both := [p.name for p in self._parameters if p.listed and p.tensor in in_both]:
            raise ValueError(f"scape: both optimizers have {listed(both)}")
        own = self._rank_local.tensors(theirs)
        for p in theirs:
            if p not in own:
                self._sync.replicas.broadcast(local(p))
        self._sync.add_second(SecondOptimizer(optimizer, self._sync.replicas, own))

    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        """Every rank calls it. All skip the step if one has an Inf or a NaN in its gradient. The
        step does not count for a parameter without a gradient on any rank: that only receives
        changes that were not sent yet, and none while it is frozen."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        self._take_step()
        return loss

    @torch.compiler.disable  # compiled, it would lose the self of _core's methods
    @torch.no_grad()
    @_on_own_device
    def _take_step(self) -> None:
        self._replace_overwrite_warning(None)
        self._follow_changes()
        self._listing.expect_frozen()
        settings = self._settings()
        self._warn_of_ignored_options()
        scale = getattr(self, "grad_scale", None)
        self._has_state, self._consolidated = True, None
        self._sync.step(settings, float(self.max_grad_norm or 0), scale, self._removed_entries)
        self._removed_entries = 0

    def _replace_overwrite_warning(self, warning: OverwriteWarning | None) -> None:
        if self._overwrite_warning is not None:
            self._overwrite_warning.remove()
        self._overwrite_warning = warning

    @_on_own_device
    def _set_ramp_steps(self, steps: int) -> None:
        """Collective. Keeps the state, and with it the count of steps."""
        if steps != self._options["ramp_steps"]:
            self._sync.set_ramp_steps(steps)
            self._options["ramp_steps"] = steps

    def _settings(self) -> list[Settings]:
        return [settings_of(group, self._options["density"]) for group in self.param_groups]

    def _follow_listing(self) -> None:
        if (unknown := self._listing.follow(self.param_groups)) is not None:
            if self._has_state:
                raise RuntimeError(
                    f"scape: {unknown} is new, or has another shape, dtype or sharding; make a new "
                    "optimizer with it"
                )
            self._build()

    def _follow_changes(self) -> None:
        """Of the groups' lists of parameters, and of `state`."""
        self._follow_listing()
        for bucket in self._sync.buckets:
            for i, p in enumerate(bucket.parameters):
                if p.listed and not self.state.get(p.tensor):
                    bucket.forget(i)
                    self.state[p.tensor] = {KEY: 0}
                    self._removed_entries += 1
                    self._consolidated = None
        for p in self._sync.local.parameters:
            if p.listed and not self.state.get(p.tensor):
                self._sync.local.load(p, {})
                self.state[p.tensor] = {KEY: 0}
                self._consolidated = None

    def _warn_of_ignored_options(self) -> None:
        for g, group in enumerate(self.param_groups):
            for option in unsupported(group):
                names = listed([p.name for p in self._parameters if p.group == g])
                self._audit.warn(f"group {g} ({names}) is trained without its {option}")
        parts = self._sync.parts
        if self.max_grad_norm and parts.pipeline is None and parts.has_other_stages():
            self._audit.warn(
                "max_grad_norm and skipped steps do not cover all ranks of the job; if the others "
                "hold other pipeline stages of this model, pass pipeline_group"
            )

    @_on_own_device
    def _any_rank(self, found: dict[torch.device, torch.Tensor]) -> None:
        """For GradScaler: a flag that is set on one rank is set on all then."""
        device = self._sync.replicas.memory.device
        self._sync.any_rank(found.setdefault(device, torch.zeros((), device=device)))

    @_on_own_device
    def consolidate_state_dict(self, to: int = 0) -> None:
        """Brings the state of all ranks to rank `to` of the group, whose `state_dict` is then the
        whole one, until the next step. Every rank calls it."""
        comm = self._sync.replicas
        if self._sync.parts.meshes:
            raise RuntimeError(
                "scape: these ranks have different parts of the model, which one file cannot hold; "
                "use torch.distributed.checkpoint"
            )
        if not 0 <= to < comm.size:
            raise ValueError(f"scape: to is {to}, expected a rank from 0 to {comm.size - 1}")
        self._follow_changes()
        self._consolidated = None
        self._consolidated = gather_parts(self._own_parts(), comm, to)

    def release_consolidated_state(self) -> None:
        """Frees what `consolidate_state_dict` gathered, without waiting for the next step."""
        self._consolidated = None

    @_on_own_device
    def state_dict(self) -> dict[str, Any]:
        """This rank's part of the state, which is what torch.distributed.checkpoint wants from each
        rank; on one that `consolidate_state_dict` chose, the whole state."""
        self._follow_changes()
        packed = super().state_dict()
        indices = sorted(i for i in packed["state"] if isinstance(i, int))
        state: dict[int, Any] = {i: {KEY: torch.tensor(0, device="cpu")} for i in indices}
        own = dict if self._sync.replicas.size == 1 else Part
        parts = {**self._consolidated} if self._consolidated else own(self._own_parts())
        state[indices[0]][KEY] = parts
        return {"state": state, "param_groups": packed["param_groups"]}

    @_on_own_device
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restores what `state_dict` gave: this rank's part, or the whole state, which may be of
        another number of ranks with the same `ranks_per_node`. Also takes the state of a
        torch.optim.AdamW, after which the sparsity warm-up begins anew.

        Every rank calls it, after loading the model's weights, since it restores this rank's own
        values of rank-local tensors. Where one rank cannot load its part, all raise ValueError and
        go on as they were."""
        self._follow_changes()
        before, sync = dict(vars(self)), self._sync
        if self._survey.has_unsynced_entries():
            placeholders = has_placeholders(state_dict, len(self._survey.entries))
            expect_agreement([sync.replicas.group], {"the state's layout": int(placeholders)})
            if placeholders != self._placeholders:
                self._start(sync.replicas, sync.parts, sync.local, placeholders)
        try:
            self._load(state_dict)
        except ValueError:
            vars(self).update(before)
            raise

    def _load(self, state_dict: dict[str, Any]) -> None:
        groups, state = self.param_groups, self.state
        self._consolidated, facts, error = None, {}, None
        try:
            saved = self._read(state_dict or {})
            packed = self._own_groups(state_dict["param_groups"], saved.groups)
            super().load_state_dict({"state": {}, "param_groups": packed})
            loaded = [{**old, **new} for old, new in zip(groups, self.param_groups)]
            for group in loaded:
                settings_of(group, self._options["density"])
            facts["the state"] = "AdamW's" if isinstance(saved, AdamWState) else "scape's"
            facts["the step of the state"] = saved.step
        except Exception as e:  # the others are to hear of it, whatever it is
            error = e
        self.param_groups, self.state = groups, state
        expect_agreement([self._sync.replicas.group, *self._sync.parts.groups], facts, error)
        self._replace_overwrite_warning(saved.restore())
        for group, options in zip(groups, loaded):
            group.update(options)
        # `step` does not count for rank-local parameters, whose moments a rebuild would lose.
        self._has_state = self._has_state or saved.step > 0 or bool(self._survey.local)
        self._removed_entries = 0
        self._audit.restart()

    def _read(self, state_dict: dict[str, Any]) -> SavedState | AdamWState:
        if isinstance(state_dict.get("state"), dict) and "param_groups" in state_dict:
            if (parts := find_parts(state_dict["state"])) is not None:
                return SavedState(parts, self._sync)
            if is_adamw_state(state_dict):
                return AdamWState(state_dict, self.param_groups, self._sync)
            entries = state_dict["state"].values()
            if any(isinstance(entry, dict) and KEY in entry for entry in entries):
                raise ValueError(
                    f"the state lacks the entry of '{self._parameters[0].name}', which holds it; "
                    "set_state_dict leaves out frozen parameters, so freeze that one after loading"
                )
        raise ValueError("this is not a state of scape's optimizers or of torch.optim.AdamW")

    def _own_groups(
        self, given: list[dict[str, Any]], own: list[dict[str, Any]] | None
    ) -> list[dict[str, Any]]:
        """torch.distributed.checkpoint keeps one value per key, so `given` may mix the groups of
        several pipeline stages. Those that this rank saved with its part are `own`."""
        if own is None or not self._sync.parts.has_other_stages():
            return given
        groups = []
        for g, (current, theirs, ours) in enumerate(zip(self.param_groups, given, own)):
            ours = {k: tuple(v) if k == "betas" else v for k, v in ours.items()}
            groups.append({**theirs, **ours, "params": range(len(current["params"]))})
            replaced = plain_options(theirs) != plain_options(groups[-1])
            if replaced and self._sync.parts.pipeline is None:
                self._audit.warn(
                    f"the state's options of group {g} are not those that this rank saved, and are "
                    "taken for another pipeline stage's; to change options, set them after loading"
                )
        return groups if len(given) == len(own) == len(self.param_groups) else given

    def _own_parts(self) -> dict[str, Any]:
        return own_parts(self._sync, self.param_groups, self._placeholders)

    def gradient_norm(self) -> torch.Tensor:
        """report()["gradient_norm"] as a new tensor on the weights' device. Does not wait."""
        return self._sync.gradient_norm()

    @_on_own_device
    def report(self) -> dict[str, float]:
        """Of the last step, for any logger: its number from 0, the share of the parameters that was
        sent, the bytes that this rank received, whether it was skipped and how many were so far, the
        norm of the mean gradient (0 if skipped or without max_grad_norm), and milliseconds by phase.
        On GPUs it waits for the step, and the times are those of enqueuing it.

        With `ranks_per_node`, "bytes" came from other nodes, and "node_bytes" and "node_ms" are of
        the dense collectives within the node."""
        return self._sync.report()

    def memory(self) -> dict[str, int]:
        """Bytes on this rank, besides the model's weights and gradients. With `offload_residual`,
        "residual" is in host memory."""
        return self._sync.memory()


class SparseAdamW(SparseOptimizer):
    __doc__ = f"AdamW (arXiv 1711.05101). {SparseOptimizer.__doc__}"
    _rule = "adamw"

    @_on_own_device
    def adamw_state_dict(self) -> dict[str, Any]:
        """The whole state, as torch.optim.AdamW loads it. Every rank calls it and gets it.

        AdamW has no place for the error-feedback residual and the master weights, which are left
        out. The moments are float32 and on the CPU; those of DTensors are sharded like them.
        Those of rank-local parameters are this rank's."""
        self._follow_changes()
        entries = export_state(self._sync)
        packed = torch.optim.Optimizer.state_dict(self)["param_groups"]
        state = {
            i: entries[p]
            for group, numbered in zip(self.param_groups, packed)
            for p, i in zip(group["params"], numbered["params"])
            if p in entries
        }
        return {"state": state, "param_groups": packed}


class SparseAdamS(SparseOptimizer):
    __doc__ = f"AdamS (arXiv 2505.16363). {SparseOptimizer.__doc__}"
    _rule = "adams"
