# SPDX-License-Identifier: Apache-2.0
"""A torchtitan job as one replica among those that torchft's Lighthouse admits.

The job is configured as if it trained alone, and reads every microbatch of a step. It computes only
its share of them. So the global batch does not depend on the members, its token count needs no
collective between them, and any replica can give the others its position in the data.
"""

import copy
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torchtitan.components.data.loader import BaseDataLoader
from torchtitan.training_engine import ForwardBackwardResult, TrainingEngine

from ... import _frameworks
from ..._torch import internals
from ..torchft import Membership
from ._cursors import can_run_code
from .optimizers import Optimizers

# The number of recent steps whose data positions are kept. A regrouping goes back by at most two
# steps, or forward past the step that failed.
_POSITIONS = 4


class Member:
    """Keeps this job's step, data position and checkpoints consistent with the other replicas as
    they join and leave. The methods are collective unless noted.

    Attributes:
        moves: how often the data loader has been set to another position.
    """

    # Tells Membership that this object can resume at whichever step the replicas agree on, because
    # its state has the data positions of several steps.
    _scape_follows_step = True

    def __init__(
        self, engine: TrainingEngine, dataloader: BaseDataLoader, options: Mapping[str, Any]
    ) -> None:
        """`options` are keyword arguments for Membership."""
        self._engine, self._dataloader = engine, dataloader
        optimizers: Optimizers = engine.optim.optimizers
        self._optimizers = optimizers
        if internals.has_step_hooks(optimizers):
            raise ValueError(
                "scape does not support membership with a model that hooks into the optimizer, as "
                "for the load balancing of experts: its statistics would be one replica's"
            )
        training = engine.config.training
        settings = (
            f"steps={training.steps}, "
            f"num_tokens_per_train_step={training.num_tokens_per_train_step}, "
            f"num_tokens_per_microbatch_per_dp_rank={training.num_tokens_per_microbatch_per_dp_rank}"
            f", dataloader.seed={getattr(engine.config.dataloader, 'seed', None)}"
        )
        named = {**options, "run": f"{options.get('run', '')} ({settings})".lstrip()}
        self._membership = Membership(self._optimizers.sparse, state=[self], **named)
        self._allows_pickle = bool(options.get("allow_pickle"))
        # Recent states of the data loader, trainer and schedule, keyed by optimizer step.
        self._positions: dict[int, dict[str, Any]] = {}
        # The step whose data the loader yields next, or None before this replica has joined.
        self._read_to: int | None = None
        self._saved_step, self._has_finished = 0, False
        self.moves = 0

    def join(self) -> None:
        """Joins the other replicas. Call it after the checkpoint is loaded."""
        self._saved_step = self._engine.num_completed_steps
        self._note_position(ahead=0, tokens=0)
        self._read_to = None
        self.goes_on()

    def goes_on(self) -> bool:
        """Handles membership changes between steps. Returns False once all replicas are done."""
        engine = self._engine
        while not self._has_finished:
            done = engine.num_completed_steps >= engine.config.training.steps
            if not self._membership.sync(done=done):
                self._has_finished = done
                break
            has_trained = self._move()
            # Save after a regrouping, since the failure may have interrupted a checkpoint.
            last = engine.num_completed_steps == engine.config.training.steps
            if engine.num_completed_steps != self._saved_step or (last and has_trained):
                engine.save_checkpoint(last_step=last)
        return not self._has_finished

    def attempt(self, action: Callable[[], object]) -> bool:
        """Runs `action`, and returns False if it failed because a peer was lost."""
        with self._membership.attempt():
            action()
            return True
        return False

    def computes(self, microbatch: int) -> bool:
        """Whether this replica computes the microbatch with this index. Not collective."""
        return microbatch % self._membership.size == self._membership.rank

    def forward_backward(
        self, run: Callable[..., ForwardBackwardResult], groups: list[Any], **arguments: Any
    ) -> ForwardBackwardResult:
        """Runs this replica's share of a step's microbatch `groups`. The returned loss, which is
        for the log, is extrapolated from that share to the whole batch.
        """
        engine = self._engine
        tokens = engine.config.training.num_tokens_per_microbatch_per_dp_rank
        self._note_position(ahead=1, tokens=tokens * len(groups))
        own = [group for i, group in enumerate(groups) if self.computes(i)]
        engine.ntokens_seen += tokens * (len(groups) - len(own))
        if not own:
            engine.optim.zero_grad()
            engine.loss = torch.zeros((), device=engine.device)
            return ForwardBackwardResult(engine.loss, [], num_flops=0)
        result = run(microbatch_groups=own, **arguments)
        return result._replace(loss=result.loss * (_tokens(groups) / max(_tokens(own), 1)))

    def save(self, write: Callable[[], bool], last_step: bool) -> bool:
        """If a checkpoint is due, gathers the optimizer's state on replica 0, which alone calls
        `write`. Returns whether this replica wrote a checkpoint.
        """
        engine, optimizers = self._engine, self._optimizers
        step, checkpointer = engine.num_completed_steps, getattr(engine, "checkpointer", None)
        if self._has_finished or not (checkpointer and checkpointer._should_save(step, last_step)):
            return False
        gathered: list[dict[str, Any] | None] = []

        def gather() -> None:
            optimizers.expect_finite()
            if not (last_step and checkpointer.last_save_model_only):
                gathered.append(_frameworks.gathered_parts(optimizers.sparse))

        failed = torch.tensor([not self.attempt(gather)], dtype=torch.int32, device=engine.device)
        _frameworks.maximum_over(None, failed)  # all ranks of a replica must write, or none
        if failed.item():
            _frameworks.interrupt(optimizers.sparse)
            return False
        self._saved_step = step
        if self._membership.rank != 0:
            return False
        with optimizers.saving(*gathered):
            return write()

    def close(self) -> None:
        self._membership.close()

    def state_dict(self) -> dict[str, Any]:
        """Returns the state that Membership copies from the leader to the other replicas."""
        return {"positions": self._positions, "saved_step": self._saved_step}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if can_run_code(state) and not self._allows_pickle:
            raise ValueError("their position in the data needs pickle; see allow_pickle")
        self._positions, self._saved_step = state["positions"], state["saved_step"]

    def _note_position(self, ahead: int, tokens: int) -> None:
        """Records a point to resume from: the data loader's current state, and the trainer's
        counters as they will be after `ahead` more steps and `tokens` more tokens.
        """
        engine, step = self._engine, _frameworks.calls(self._optimizers.sparse) + ahead
        self._positions = {s: p for s, p in self._positions.items() if 0 < step - s < _POSITIONS}
        last_epoch = engine.optim.lr_schedulers.state_dict()["last_epoch"]
        self._positions[step] = {
            "dataloader": copy.deepcopy(self._dataloader.state_dict()),
            "train_state": {
                "step": engine.num_completed_steps + ahead,
                "ntokens_seen": engine.ntokens_seen + tokens,
            },
            "schedule": {"last_epoch": last_epoch + ahead},
            "has_trained": ahead > 0,
        }
        self._read_to = step

    def _move(self) -> bool:
        """Sets the data loader, trainer and schedulers to the step that the replicas agreed on.
        Returns whether that step was reached by training rather than by loading a checkpoint.
        """
        engine, membership = self._engine, self._membership
        position, schedulers = self._positions[membership.step], engine.optim.lr_schedulers
        if self._read_to != membership.step:
            self._dataloader.load_state_dict(copy.deepcopy(position["dataloader"]))
            self._read_to, self.moves = membership.step, self.moves + 1
        engine.load_state_dict(position["train_state"])
        schedulers.load_state_dict(position["schedule"])
        for scheduler in schedulers:
            for group, lr in zip(scheduler.optimizer.param_groups, scheduler.get_last_lr()):
                group["lr"] = lr
        return bool(position["has_trained"])


def _tokens(groups: list[Any]) -> int:
    """Counts the tokens of the main loss."""
    return sum(int(batch.loss_token_counts.flatten()[0]) for group in groups for batch in group)
