# SPDX-License-Identifier: Apache-2.0
"""Each public method of Megatron's optimizer and of its DDP wrapper is right, or refuses."""

import gc
import warnings
import weakref

import pytest
import torch
import torch.distributed as dist
from forking import on_ranks
from megatron.core import parallel_state
from megatron.core import rerun_state_machine as reruns
from megatron.core.distributed import DistributedDataParallel
from megatron.core.optimizer.optimizer import MegatronOptimizer
from scape.integrations.megatron.optimizer import ScapeOptimizer
from small_gpt import EXACT, EXPERTS, OVERLAP, SPARSE, Run, start

names = str.split

# The optimizer's. With arguments, and what the error says.
REFUSED = {
    "clip_grad_norm": ([1.0], r"step\(\) clips"),
    "clip_grad_norm_separate_dsa_indexer": ([1.0], r"step\(\) clips"),
    "count_zeros": ([], "no rank has the mean gradient"),
    "get_dsa_split_grad_norms": ([], "no rank has the mean gradient"),
    "get_grads_for_grad_norm": ([], "no rank has the mean gradient"),
    "offload_to_cpu": ([], "offload_residual"),
    "state_dict": ([], "save sharded_state_dict"),
}
REPLACED = names("""
    get_dsa_split_parameters get_grad_norm get_loss_scale get_parameters load_state_dict
    param_groups prepare_grads quantize_and_sync_model_params_from_main_params reload_model_params
    sharded_state_dict state step step_with_ready_grads zero_grad
""")
INHERITED = names("""
    get_grad_stats_parallel_group get_last_dsa_split_grad_norms has_grad_norm_group
    prepare_model_params_for_param_sync restore_from_cpu scale_loss
""")

# Of the wrapper. The first are refused once gradients have been sent, and the second have nothing
# to do then. The third drive the handover, and the last touch neither gradients nor the optimizer.
WRITE_GRADIENTS = {
    "offload_grad_buffers": [],
    "scale_gradients": [torch.tensor(0.5)],
    "zero_grad_buffer": [],
}
HARMLESS = names("""
    broadcast_params finish_grad_sync free_overlap_buffers reset_param_sync_dispatch_state
    restore_grad_buffers start_grad_sync start_param_sync
""")
IN_EVERY_RUN = ["forward", "no_sync"]
UNRELATED = names("""
    disable_forward_pre_hook enable_forward_pre_hook estimate_flops load_state_dict refresh_cache
    set_is_first_microbatch set_symmetric_ar sharded_state_dict state_dict
    state_dict_for_save_checkpoint
""")


def public_names(kind):
    own = (base for base in kind.__mro__ if base.__module__.startswith("megatron."))
    return {name for base in own for name in vars(base) if not name.startswith("_")}


def test_every_public_method_is_classified():
    """Read what a new method does with gradients and state before you list it."""
    assert public_names(MegatronOptimizer) == {*REFUSED, *REPLACED, *INHERITED}
    assert public_names(MegatronOptimizer) & {*vars(ScapeOptimizer)} == {*REFUSED, *REPLACED}
    wrapper = {*WRITE_GRADIENTS, *HARMLESS, *IN_EVERY_RUN, *UNRELATED}
    assert public_names(DistributedDataParallel) == wrapper


def sent_gradients_stay():
    run, twin = Run(SPARSE, ddp=OVERLAP).train(1), Run(SPARSE).train(3)
    (model,), optimizer = run.chunks, run.optimizer
    run.backward()
    for name, arguments in WRITE_GRADIENTS.items():
        with pytest.raises(RuntimeError, match=rf"{name}\(\) came between a backward pass and"):
            getattr(model, name)(*arguments)
    of_the_state = {"sharded_state_dict": [{}], "load_state_dict": [{}], "reload_model_params": []}
    for name, arguments in of_the_state.items():
        with pytest.raises(RuntimeError, match=rf"{name}\(\) came between a backward pass and"):
            getattr(optimizer, name)(*arguments)
    with pytest.raises(RuntimeError, match=r"zero_grad\(\) came between"):
        optimizer.zero_grad()
    with pytest.raises(RuntimeError, match="force_all_reduce .* mean gradient"):
        model.finish_grad_sync(force_all_reduce=True)
    for name, (arguments, message) in REFUSED.items():
        with pytest.raises(RuntimeError, match=message):
            getattr(optimizer, name)(*arguments)
    for name in HARMLESS:
        getattr(model, name)()
    assert optimizer.prepare_grads() is False
    with pytest.raises(RuntimeError, match=r"get_grad_norm\(\) came before step"):
        optimizer.get_grad_norm()
    run.step()

    model.offload_grad_buffers()
    for needs_gradients in (optimizer.prepare_grads, optimizer.step):
        with pytest.raises(RuntimeError, match="call restore_grad_buffers"):
            needs_gradients()
    model.restore_grad_buffers()
    assert run.train(1).distance(twin) == 0 and run.norm == twin.norm
    model.zero_grad_buffer()
    assert optimizer.get_grad_norm() == run.norm

    inner = weakref.ref(optimizer.optimizer)
    del optimizer, needs_gradients, run.optimizer, run.schedule, run.config.grad_scale_func
    gc.collect()
    assert inner() is None  # the model does not keep it


def edits_by_hand():
    for edit in (
        lambda model, p: p.main_grad.mul_(0.5),
        lambda model, p: setattr(p, "main_grad", p.main_grad / 2),
        lambda model, p: model.buffers[0].grad_data.zero_(),
    ):
        run = Run(SPARSE, ddp=OVERLAP, num_layers=1).train(1)
        before = [p.clone() for p in run.parameters()]
        run.backward()
        run.optimizer.optimizer._replica.settle()  # or the edit would race with the engine
        edit(run.chunks[0], run.parameters()[-1])
        with pytest.raises(RuntimeError, match="a change of main_grad came between"):
            run.step()
        assert all(map(torch.equal, before, run.parameters()))


def edits_without_the_overlap():
    dense, exact = Run(), Run(EXACT)
    for run in (dense, exact):
        run.train(1).backward()  # which the next pass throws away
        run.optimizer.config.clip_grad = 0.01
        run.backward()
        run.chunks[0].scale_gradients(run.parameters()[0].new_tensor(0.25))
    with pytest.raises(RuntimeError, match=r"get_grad_norm\(\) came before step"):
        exact.optimizer.get_grad_norm()
    assert exact.step().distance(dense.step()) < 1e-5
    assert exact.norm == pytest.approx(float(dense.norm), rel=1e-5)


def spoil(gradient):
    return gradient * torch.nan if dist.get_rank() == 1 else None


def steps_in_parts():
    """As Megatron's optimizers that are made of others take them."""
    for ddp in ({}, OVERLAP):
        run, twin = (Run(SPARSE, ddp=ddp, num_layers=1).train(1) for _ in range(2))
        for leaves_step_out in (True, False):
            for each in (run, twin):
                with each.parameters()[-1].register_hook(spoil):
                    each.backward()
            assert run.optimizer.prepare_grads() is True
            if not leaves_step_out:
                assert run.optimizer.step_with_ready_grads() is False
            if ddp or not leaves_step_out:
                assert twin.optimizer.step() == (False, None, None)
        run.backward()
        assert run.optimizer.prepare_grads() is False and run.optimizer.step_with_ready_grads()
        assert run.distance(twin.train(1)) == 0 and run.optimizer.get_grad_norm() == twin.norm


@on_ranks(2)
def test_calls_between_the_backward_pass_and_the_step():
    start()
    sent_gradients_stay()
    edits_by_hand()
    edits_without_the_overlap()
    steps_in_parts()


@on_ranks(2)
def test_queries_cover_the_experts():
    start(ep=2)
    run = Run(SPARSE, bf16=True, **EXPERTS)
    optimizer = run.optimizer
    indexer, others = optimizer.get_dsa_split_parameters()
    assert not indexer and {*others} == {*optimizer.get_parameters()} == {*run.parameters()}
    assert {p for _, p in optimizer.state} == {*run.parameters()}
    assert optimizer.get_grad_stats_parallel_group() is parallel_state.get_model_parallel_group()
    assert optimizer.get_last_dsa_split_grad_norms() is None
    assert optimizer.has_grad_norm_group("mtp") is False
    assert optimizer.scale_loss(optimizer.get_loss_scale() * 3).item() == 3
    for name in ("state", "param_groups"):
        with pytest.raises(AttributeError, match="scape: "):
            setattr(optimizer, name, {})

    before = [p.clone() for p in run.train(1).parameters()]
    with pytest.raises(RuntimeError, match="cannot be restored from it"):
        optimizer.quantize_and_sync_model_params_from_main_params()
    optimizer.reload_model_params()
    optimizer.quantize_and_sync_model_params_from_main_params()
    optimizer.prepare_model_params_for_param_sync()
    optimizer.restore_from_cpu()
    assert all(map(torch.equal, before, run.parameters())) and run.train(1).taken


@on_ranks(2)
def test_megatron_can_repeat_a_pass_despite_the_overlap(tmp_path):
    start()
    twin = Run(SPARSE).train(4)
    reruns.initialize_rerun_state_machine(mode=reruns.RerunMode.VALIDATE_RESULTS)
    machine, run = reruns.get_rerun_state_machine(), Run(SPARSE, ddp=OVERLAP)

    def passes(rejected=False, fatal=False):
        """Megatron's loop. Returns their number, whether gradients have left, and its verdict."""
        count = 0
        while machine.should_run_forward_backward(None):
            run.backward()
            count += 1
            rejects = rejected and dist.get_rank() == 1
            machine.validate_result(torch.ones(()), lambda _: rejects, "spike", fatal=fatal)  # noqa: B023
        return count, run.optimizer.optimizer._replica.in_step, machine.should_checkpoint_and_exit()

    goes_on = False, False, 0
    assert passes() == (1, False, goes_on)
    run.step()
    assert passes(rejected=True) == (2, False, goes_on)
    with pytest.warns(UserWarning, match="gradients wait for step.*--rerun-mode disabled"):
        run.step()
    machine.set_mode(reruns.RerunMode.DISABLED)
    assert passes() == (1, True, goes_on)
    run.step()
    machine.set_mode(reruns.RerunMode.VALIDATE_RESULTS)
    saves_and_exits = True, True, reruns.EXIT_CODE_RESUME_TO_DISAMBIGUATE
    assert passes(rejected=True, fatal=True) == (2, False, saves_and_exits)
    run.save(tmp_path / "saved")
    reruns.destroy_rerun_state_machine()
    assert Run(SPARSE, seed=1).load(tmp_path / "saved").train(1).distance(twin) == 0

    run = Run(SPARSE, ddp=OVERLAP)
    run.config.moe_expert_rank_capacity_factor = 1.0  # its dispatchers need Transformer Engine
    run.train(1).backward()
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("always", "scape")
        assert run.train(3).distance(twin) == 0
    assert ["moe_expert_rank_capacity_factor" in str(w.message) for w in caught] == [True]
