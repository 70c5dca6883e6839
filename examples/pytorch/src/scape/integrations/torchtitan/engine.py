# SPDX-License-Identifier: Apache-2.0
"""torchtitan's training engine, with scape's step and its overlap with the backward pass."""

import logging
from collections import Counter
from contextlib import nullcontext
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

import spmd_types
import torch
from torchtitan.components.checkpointer import DATALOADER
from torchtitan.components.loss import ChunkedLossWrapper
from torchtitan.components.optim import Optim
from torchtitan.trainer import Trainer
from torchtitan.training_engine import ForwardBackwardResult, TrainingEngine

from ... import _frameworks
from ..._torch.internals import assert_on_device
from ...optimizer import SparseOptimizer
from .._shared.pretraining import Options
from .optimizers import Optimizers
from .replicas import take_over_replicas
from .settings import lost_overlap, membership_of, options_of

if TYPE_CHECKING:
    from .member import Member

logger = logging.getLogger(__name__)


class SparseOptim(Optim):  # type: ignore[misc]
    """Keeps torchtitan's schedulers and EMA, and replaces its clipping and its optimizers."""

    optimizers: Optimizers

    def __init__(self, config: Optim.Config, options: Options, **arguments: Any) -> None:
        super().__init__(config, **arguments)
        self._last_step, self._is_last = arguments["training_steps"], False
        dense, context = self.optimizers, self.parallelism_context
        model, stages = torch.nn.ModuleList(dense.model_parts), context.get_optional_mesh("pp")
        sparse = options.optimizer_class(
            [group for adamw in dense for group in adamw.param_groups],
            max_grad_norm=config.max_norm,
            process_group=take_over_replicas(model, context),
            pipeline_group=None if stages is None else stages.get_group(),
            model=model,
            gradient_divide_factor=1,  # the loss is divided by the tokens of all replicas
            ranks_per_node=1,
            **options.arguments,
        )
        _frameworks.set_run_length(sparse, self._last_step)
        self.optimizers = Optimizers(dense, sparse, options.save_adamw_state)
        name = type(sparse).__name__
        logger.info(
            "scape: %s replaces AdamW, with %s", name, _frameworks.describe_settings(sparse)
        )

    def step(self, loss: torch.Tensor, *, current_step: int) -> torch.Tensor:
        self._is_last = current_step == self._last_step
        return super().step(loss, current_step=current_step)

    def _update(self, loss: torch.Tensor) -> torch.Tensor:
        self.optimizers.step()
        sparse = self.optimizers.sparse
        skipped = _frameworks.skipped(sparse)
        # As torchtitan does, end the run before a checkpoint is saved, without waiting for the GPU.
        assert_on_device(loss.isfinite().all() & ~skipped, "Loss or gradient is not finite.")
        # Apply the last delayed weight update before the EMA, checkpoint and validation use the
        # weights.
        if self._is_last:
            self.optimizers.expect_finite()
            sparse.deliver()
        return sparse.gradient_norm()


class Engine(TrainingEngine):  # type: ignore[misc]
    """Connects scape to torchtitan's engine. Replacing Optim alone would not suffice, because only
    the engine sees the whole config, the microbatches and checkpoint loads.
    """

    def __init__(self, config: Trainer.Config, **arguments: Any) -> None:
        self._options = options_of(config)
        self._passes_left = self._steps_here = 0
        self.member: Member | None = None
        super().__init__(config, **arguments)

    def initialize(self, **arguments: Any) -> None:
        super().initialize(**arguments)
        membership = membership_of(self.config)
        if membership is not None and not self.config.create_seed_checkpoint:
            from .member import Member  # imported late, because it needs torchft

            self.member = Member(self, arguments["extra_states"][DATALOADER], membership)

    def close(self) -> None:
        try:
            super().close()
        finally:
            if self.member is not None:
                self.member.close()

    @property
    def _sparse(self) -> SparseOptimizer:
        optimizers: Optimizers = self.optim.optimizers
        return optimizers.sparse

    def metrics(self) -> dict[str, float]:
        return _frameworks.metrics(self._sparse)

    def _initialize_optim(self) -> None:
        # A run that creates a seed checkpoint takes no step and has its model on the CPU.
        if self.config.create_seed_checkpoint:
            super()._initialize_optim()
            return
        self.optim = SparseOptim(
            self.config.optim,
            self._options,
            model_parts=self.model_parts,
            parallelism_context=self.parallelism_context,
            training_steps=self.config.training.steps,
            pp_has_last_stage=self.pp_has_last_stage,
        )
        if not self.parallelism_context.dp_replicate_enabled and not membership_of(self.config):
            logger.warning("scape saves no traffic with data_parallel_replicate_degree=1")
        self.model_cls._register_optimizer_hooks(
            self.optim.optimizers, self.model_parts, self.parallelism_context
        )
        self._head = self._head_of_chunked_loss()
        if self.parallelism_context.dp_replicate_enabled and (
            warning := lost_overlap(self.config, _frameworks.overlaps_masks(self._sparse))
        ):
            logger.warning(warning)

    def load_checkpoint(self) -> bool:
        with self.optim.optimizers.loading():
            loaded = bool(super().load_checkpoint())
        _frameworks.deliver_after_load(self._sparse)
        if self.member is not None:
            self.member.join()
        return loaded

    def save_checkpoint(self, *, last_step: bool = False) -> bool:
        write = partial(super().save_checkpoint, last_step=last_step)
        return bool(write()) if self.member is None else self.member.save(write, last_step)

    def forward_backward(self, **arguments: Any) -> ForwardBackwardResult:
        if self.member is None:
            return self._forward_backward(**arguments)
        groups = arguments.pop("microbatch_groups")
        return self.member.forward_backward(self._forward_backward, groups, **arguments)

    def _forward_backward(self, **arguments: Any) -> ForwardBackwardResult:
        if self._steps_here == 1 and self.member is None:
            # After the first step, torchtitan sets the training timeout on its own process groups.
            # Do the same for scape's groups.
            timeout = timedelta(seconds=self.config.comm.train_timeout_seconds)
            _frameworks.set_timeout(self._sparse, timeout)
        self._steps_here += 1
        self._passes_left = len(arguments["microbatch_groups"])
        return super().forward_backward(**arguments)

    def _non_pp_forward_backward_microbatch(self, **arguments: Any) -> torch.Tensor:
        """Like torchtitan's method, but only the step's last backward pass sends gradients. The
        loss is computed under no_sync(), because ChunkedLossWrapper runs backward passes itself.
        """
        sparse = self._sparse
        if not sparse.overlap_backward:
            return super()._non_pp_forward_backward_microbatch(**arguments)
        self._passes_left -= 1
        typechecking = self.config.debug.spmd_typechecking
        with self.parallelism_context.activate_spmd(typechecking=typechecking):
            with sparse.no_sync():
                loss, self.loss_metrics = self.loss_fn(
                    self.model_parts[0](arguments["inputs"], **arguments["model_kwargs"]),
                    arguments["labels"],
                    **arguments["loss_kwargs"],
                )
            with (
                spmd_types.no_typecheck(),
                sparse.no_sync() if self._passes_left else nullcontext(),
            ):
                if not self._passes_left:
                    self._close_head()
                loss.backward()
        return loss

    def _close_head(self) -> None:
        """Marks the output head's gradients as complete. Buckets are sent from last to first, so
        otherwise the head would hold up all buckets until the backward pass ends.
        """
        _frameworks.close_gradients(self._sparse, self._head)

    def _head_of_chunked_loss(self) -> list[torch.Tensor]:
        """The parameters whose gradients are complete before the model's backward pass."""
        if not isinstance(self.loss_fn, ChunkedLossWrapper) or self.parallelism_context.pp_enabled:
            return []
        model = self.model_parts[0]
        uses = Counter(id(p) for _, p in model.named_parameters(remove_duplicate=False))
        return [p for p in model.lm_head.parameters() if p.requires_grad and uses[id(p)] == 1]
