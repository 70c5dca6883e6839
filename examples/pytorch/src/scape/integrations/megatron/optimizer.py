# SPDX-License-Identifier: Apache-2.0
"""A MegatronOptimizer that steps scape's optimizers: one for experts, and one for the rest."""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping, Sequence
from typing import Any, NoReturn

import torch
from megatron.core import optimizer as megatron
from megatron.core.optimizer.optimizer import MegatronOptimizer, ProxyDict
from megatron.core.process_groups_config import ProcessGroupCollection

from ... import _frameworks
from ..._frameworks import adamw, agreeing, replica_of
from ..._torch import internals
from ...optimizer import SparseOptimizer
from ...options import Options as GivenOptions
from .._shared.device_waits import warn_of_device_wait
from .._shared.pretraining import Options
from .checkpoint import Checkpoints, Section
from .gradients import Handover, changes_after_backward, is_tied
from .settings import NO_MEAN, device_waits, expect_supported


def get_megatron_optimizer(
    config: megatron.OptimizerConfig,
    model_chunks: Sequence[Any],
    config_overrides: Mapping[Any, Any] | None = None,
    use_gloo_process_groups: bool = True,
    pg_collection: ProcessGroupCollection | None = None,
    dump_param_to_param_group_map: str | None = None,
    param_group_process_group: torch.distributed.ProcessGroup | None = None,
    *,
    scape: GivenOptions | None = None,
) -> MegatronOptimizer:
    """Replaces megatron.core.optimizer.get_megatron_optimizer, and takes the same arguments. Every
    rank calls it. Afterwards the model chunks no longer reduce their gradients between replicas.

    Args:
        scape: `recipe`, `density`, `damping`, `ramp_steps`, `ramp_power`, `wire`, `block_length`,
            `lag`, `buckets`, `residual_dtype`, `offload_residual`, `overlap_masks`,
            `ranks_per_node`, `node_pg_options`, `transport`, `save_mean_residual`, `delay`,
            `delay_start`, `least_density` and `densities`, as for scape.SparseAdamW;
            `optimizer_class`; and `save_adamw_state`, with which Megatron's own Adam can load the
            checkpoints too. Without `recipe`, `damping`, `ramp_steps` and `delay`, a sparse run
            gets the recommended damping and warm-up.

    Raises:
        ValueError: on all ranks, for an option or a setting of Megatron's that is not supported.
            Nothing has changed then.
    """
    with agreeing([param_group_process_group], {}):
        options = Options(scape, with_nodes=True)
        _frameworks.check_request(options.arguments.get("ranks_per_node", 1))
        groups = pg_collection or ProcessGroupCollection.use_mpu_process_groups()
        expect_supported(config, model_chunks, groups, options)
        options.set_recipe(delivers=False, obstacles={})
        if dump_param_to_param_group_map is not None:
            raise ValueError("dump_param_to_param_group_map is not supported")
    config.validate()
    if config_overrides is None:
        config_overrides = megatron.get_standard_config_overrides(config)
    megatron.check_config_overrides_consistency(config, config_overrides)
    param_groups = megatron._get_param_groups(
        model_chunks, config, config_overrides, param_group_process_group
    )
    return ScapeOptimizer(config, model_chunks, param_groups, groups, options)


def _named_parameters(chunks: Sequence[Any]) -> tuple[dict[str, torch.Tensor], set[torch.Tensor]]:
    """Returns the trainable parameters by name, in reverse sending order, and the set of those
    whose gradients are final after the backward pass and so can be sent early.
    """
    named, early = {}, set()
    for c, chunk in enumerate(chunks):
        for name, p in chunk.module.named_parameters():
            if p.requires_grad:
                named[f"{c}.{name.removeprefix('module.')}"] = p  # Float16Module adds "module."
                if not changes_after_backward(name, p, chunk):
                    early.add(p)
    return dict(sorted(named.items(), key=lambda item: item[1] in early)), early


def _split_by_tensor_parallelism(section: Section) -> list[torch.Tensor]:
    return [p for p in section.parameters() if getattr(p, "tensor_model_parallel", False)]


def _max_grad_norm(config: megatron.OptimizerConfig) -> float:
    return float(config.clip_grad) if config.clip_grad > 0 else math.inf


def _pretrain_global(name: str) -> Any:
    """A global variable of Megatron-LM's `pretrain`, or None in any other loop."""
    return getattr(sys.modules.get("megatron.training.global_vars"), name, None)


def _ends_pretrain() -> bool:
    """Whether Megatron-LM's `pretrain` is in its last iteration. False in any other loop."""
    config, state = _pretrain_global("_GLOBAL_RUN_CONFIG"), _pretrain_global("_GLOBAL_TRAIN_STATE")
    return bool(config and state and state.iteration + 1 == config.train.train_iters)


class ScapeOptimizer(MegatronOptimizer):  # type: ignore[misc]
    """The MegatronOptimizer that get_megatron_optimizer returns.

    Its attribute `optimizer` is the SparseOptimizer, which offers `report()` and `memory()`. With
    expert parallelism, `experts` is the experts' SparseOptimizer, or None on a stage without any.
    """

    is_stub_optimizer = False

    def __init__(
        self,
        config: megatron.OptimizerConfig,
        chunks: Sequence[Any],
        param_groups: list[dict[str, Any]],
        groups: ProcessGroupCollection,
        options: Options,
    ) -> None:
        first, (named, early) = chunks[0], _named_parameters(chunks)
        overlaps = first.ddp_config.overlap_grad_reduce
        # Megatron divides the experts' gradients, too, by the number of all replicas.
        factor = 1 if first.config.calculate_per_token_loss else first.dp_cp_group.size()
        adam = {"lr": config.lr, "weight_decay": config.weight_decay, "eps": config.adam_eps}
        adam["betas"] = config.adam_beta1, config.adam_beta2
        common = {"gradient_divide_factor": factor, "overlap_backward": overlaps}

        def build(section: Section, **arguments: Any) -> SparseOptimizer:
            # Pass a module with only this section's parameters. Given the whole model, scape would
            # also broadcast and compare the parameters that the other section trains.
            model, own = torch.nn.Module(), set(section.parameters())
            internals.parameter_table(model).update({n: p for n, p in named.items() if p in own})
            kind = _frameworks.reading_gradients(options.optimizer_class, "main_grad")
            arguments = {**adam, **options.arguments, **common, **arguments}
            return kind(section.groups, model=model, **arguments)

        for group in param_groups:
            group.update({**adam, **group})
        dense, experts = (
            Section([g for g in param_groups if g["is_expert_parallel"] == is_expert])
            for is_expert in (False, True)
        )
        if experts.parameters():
            split = {first.ep_group: experts.parameters()}
            split[groups.expt_tp] = _split_by_tensor_parallelism(experts)
            experts.optimizer = build(experts, process_group=first.expt_dp_group, split=split)
        tied = [p for p in dense.parameters() if is_tied(p)]
        dense.optimizer = build(
            dense,
            process_group=first.dp_cp_group,
            pipeline_group=first.pp_group if first.pp_group.size() > 1 else None,
            split={first.tp_group: _split_by_tensor_parallelism(dense)},
            tied={groups.embd: tied} if tied else None,
            max_grad_norm=_max_grad_norm(config),
            also_steps=experts.optimizer,
        )
        super().__init__(dense.optimizer, config)
        self.experts = experts.optimizer
        self._sections = [dense, experts] if experts.groups else [dense]
        self._checkpoints = Checkpoints(self._sections, config.bf16, options.save_adamw_state)
        owners = {p: s.optimizer for s in self._sections if s.optimizer for p in s.parameters()}
        self._handover = Handover(chunks, {p: owners[p] for p in early if overlaps})
        self.optimizer.register_step_pre_hook(self._handover.begin_step)
        self.optimizer.register_step_post_hook(self._handover.end_step)
        self._loss_scale = torch.ones(1, device=dense.parameters()[0].device)
        self._all_ranks = first.dp_cp_group, first.tp_group, first.pp_group
        self._clip_grad, self._just_loaded = config.clip_grad, True
        self._model_config = first.config
        # Whether prepare_grads() has already reported that the pending delayed step is skipped.
        self._has_reported_skip = False
        if (model_parallel := getattr(groups, "mp", None)) is not None:
            self.grad_stats_parallel_group = model_parallel

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        return [group for section in self._sections for group in section.groups]

    @param_groups.setter
    def param_groups(self, _: object) -> None:
        raise AttributeError("scape: the groups cannot be replaced; change their entries")

    @property
    def state(self) -> Any:
        """The per-parameter state, which holds only placeholders because the moments are sharded.
        With experts, it combines both optimizers' states, as ChainedOptimizer does.
        """
        if self.experts is None:
            return self.optimizer.state
        return ProxyDict([self.optimizer.state, self.experts.state])

    @state.setter
    def state(self, state: Any) -> None:
        if self.experts is not None:
            raise AttributeError("scape: the experts have a state of their own, experts.state")
        self.optimizer.state = state

    def get_parameters(self) -> list[torch.Tensor]:
        return [p for section in self._sections for p in section.parameters()]

    def get_dsa_split_parameters(self) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
        indexer: list[torch.Tensor] = []
        others: list[torch.Tensor] = []
        for group in self.param_groups:
            (indexer if group.get("is_dsa_indexer") else others).extend(group["params"])
        return indexer, others

    def zero_grad(self, set_to_none: bool = True) -> None:
        self.optimizer.zero_grad(set_to_none)
        self._follow_clip_grad()

    def get_loss_scale(self) -> torch.Tensor:
        return self._loss_scale

    def prepare_grads(self) -> bool:
        """Collective. Returns whether any rank's gradients have an Inf or a NaN; syncs the device.

        If so, the caller may omit the step. But gradients that were already sent need a step to
        finish, so in that case this method runs the step, which skips the update. A following
        step_with_ready_grads() then only returns False.
        """
        self._handover.expect_buffers()
        gradients = [p.main_grad for p in self.get_parameters() if p.numel()]
        largest = torch.stack([x.float() for x in internals.foreach_norm(gradients, math.inf)])
        flags = largest.new_full((2,), self._handover.has_sent())
        flags[0] = ~largest.isfinite().all()
        for group in self._all_ranks:
            _frameworks.maximum_over(group, flags)
        found, sent = map(bool, flags.tolist())
        if found and sent:
            self.step_with_ready_grads()
            self._handover.ended_early = True
            self._has_reported_skip = replica_of(self.optimizer).in_flight
        return found

    def step_with_ready_grads(self) -> bool:
        """Clips the gradients, takes the step and waits for the device. Returns False if the step
        was skipped, which happens on all ranks alike. With a delay, the result refers to the
        previous step.
        """
        if self._handover.ended_early:
            self._handover.ended_early = False
            return False
        self._follow_clip_grad()
        self.optimizer.step()
        # Megatron-LM sets the timers after it has made the optimizer, so the first step checks.
        if self._just_loaded and _frameworks.has_delay(self.optimizer):
            run = _pretrain_global("_GLOBAL_RUN_CONFIG")
            for setting, remedy in device_waits(self._model_config, run):
                warn_of_device_wait(self.optimizer, setting, remedy)
        self._just_loaded = False
        if replica_of(self.optimizer).in_flight and _ends_pretrain():
            self.deliver()
        reported, self._has_reported_skip = self._has_reported_skip, False
        return reported or not _frameworks.skipped(self.optimizer).item()

    def deliver(self) -> None:
        """Applies the pending delayed weight update; see scape.SparseAdamW.deliver. Under
        Megatron-LM's `pretrain`, the last step does this automatically.
        """
        self.optimizer.deliver()

    def step(self) -> tuple[bool, float | None, None]:
        """Takes a step. Returns whether it was applied rather than skipped, the norm of the mean of
        the sent gradients (None if skipped), and None for Megatron's count of zeros.
        """
        taken = self.step_with_ready_grads()
        return taken, self.get_grad_norm() if taken else None, None

    def get_grad_norm(self) -> float:
        """Returns the last step's norm. Raises RuntimeError between backward pass and step."""
        if self._handover.has_new_gradients():
            raise RuntimeError(
                f"scape: get_grad_norm() came before step(), and {NO_MEAN}; step() clips by "
                "OptimizerConfig.clip_grad and returns the norm"
            )
        return float(self.optimizer.gradient_norm())

    def _follow_clip_grad(self) -> None:
        """Copies `config.clip_grad`, which may change in any step, to `max_grad_norm`. It does so
        only after a change, to preserve a `max_grad_norm` that the script has set directly.
        """
        if self.config.clip_grad != self._clip_grad:
            self._clip_grad = self.config.clip_grad
            self.optimizer.max_grad_norm = _max_grad_norm(self.config)

    def quantize_and_sync_model_params_from_main_params(self) -> None:
        """Does nothing for float32 weights or directly after a load. Otherwise it raises
        RuntimeError, because scape has no separate master weights to copy from.
        """
        if not self._just_loaded and any(p.dtype != torch.float32 for p in self.get_parameters()):
            raise RuntimeError(
                "scape: a master weight is kept as its difference from the model's weight, which "
                "therefore cannot be restored from it; load the model's state_dict"
            )

    def reload_model_params(self, state_dict: object = None) -> None:
        """Resets the master weights to the model's weights, which drops unsent weight updates."""
        if state_dict is not None:
            raise ValueError("scape: master weights cannot be loaded from a model's state_dict")
        self._handover.expect_none_sent("reload_model_params()")
        self._just_loaded = True
        for section in self._sections:
            if section.optimizer is not None:
                weights = {p: p for p in section.parameters()}
                adamw.set_master_weights(replica_of(section.optimizer), weights)

    def sharded_state_dict(
        self,
        model_sharded_state_dict: dict[str, Any],
        is_loading: bool = False,
        metadata: Mapping[str, Any] | None = None,
    ) -> dict[Any, Any]:
        """Returns the sharded state for dist_checkpointing. Every rank calls it. Pass
        `is_loading=True` if the result is for dist_checkpointing.load.
        """
        self._handover.expect_none_sent("sharded_state_dict()")
        if is_loading:
            return self._checkpoints.to_load(model_sharded_state_dict)
        return self._checkpoints.to_save(model_sharded_state_dict, metadata or {})

    def load_state_dict(self, state_dict: dict[Any, Any]) -> None:
        """Restores the result of dist_checkpointing.load. Load the model's weights first."""
        self._handover.expect_none_sent("load_state_dict()")
        self._checkpoints.restore(state_dict)
        _frameworks.deliver_after_load(self.optimizer)
        self._just_loaded = True

    def state_dict(self, *_: object, **__: object) -> NoReturn:
        raise RuntimeError(
            "scape: every replica has another shard of the state; save sharded_state_dict() with "
            "dist_checkpointing (--ckpt-format torch_dist)"
        )

    def clip_grad_norm(self, clip_grad: float) -> NoReturn:
        raise RuntimeError("scape: step() clips by OptimizerConfig.clip_grad; call only that")

    clip_grad_norm_separate_dsa_indexer = clip_grad_norm

    def get_grads_for_grad_norm(self, grad_norm_group: str | None = None) -> NoReturn:
        raise RuntimeError(f"scape: {NO_MEAN}; step() returns its norm")

    def get_dsa_split_grad_norms(self) -> NoReturn:
        raise RuntimeError(f"scape: {NO_MEAN}; step() returns one norm for all parameters")

    def count_zeros(self) -> NoReturn:
        raise RuntimeError("scape: no rank has the mean gradient, so its zeros cannot be counted")

    def offload_to_cpu(self) -> NoReturn:
        raise RuntimeError("scape: the state cannot be moved; see the option offload_residual")
