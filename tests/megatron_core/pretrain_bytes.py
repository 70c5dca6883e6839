# SPDX-License-Identifier: Apache-2.0
"""Megatron-LM's own training loop, flags and checkpoints, as pretrain_gpt.py starts them.
That script is not part of the wheel."""

import collections
import inspect
import sys
from types import SimpleNamespace

import machine
import torch
from megatron.core.enums import ModelType
from megatron.training import global_vars, initialize, pretrain, training
from megatron.training.argument_utils import gpt_config_from_args, pretrain_cfg_container_from_args
from megatron.training.arguments import parse_and_validate_args

LENGTH = 16
TEXT = torch.tensor(list(inspect.getsource(inspect).encode()))
FLAGS = f"""
    --num-layers 2 --hidden-size 32 --num-attention-heads 4 --seq-length {LENGTH}
    --max-position-embeddings {LENGTH} --micro-batch-size 2 --global-batch-size 8
    --hidden-dropout 0 --attention-dropout 0 --lr 2e-3 --adam-eps 1e-5 --log-interval 1
    --tokenizer-type NullTokenizer --vocab-size 255 --num-workers 0
    --transformer-impl local --no-masked-softmax-fusion
    --no-gradient-accumulation-fusion --no-persist-layer-norm --no-rope-fusion
    --no-save-rng --no-load-rng --no-one-logger --eval-iters 0 --eval-interval 99
""".split()


def hide_the_missing_gpu():
    """What the loop asks of CUDA beyond Megatron-Core."""
    for name in ("memory_allocated", "memory_reserved"):
        setattr(torch.cuda, name, lambda *_: 0)
        setattr(torch.cuda, f"max_{name}", lambda *_: 0)
    torch.cuda.device_memory_used = lambda *_: 0
    torch.cuda.memory_stats = lambda *_: collections.defaultdict(int)
    torch.cuda.get_device_properties = lambda *_: SimpleNamespace(major=9, minor=0)
    torch.cuda.device_count = lambda: 1
    torch.optim.Optimizer._accelerator_graph_capture_health_check = lambda _: None
    torch.Tensor.pin_memory = lambda tensor: tensor
    torch.nn.Module.cuda = lambda module, *_: module


def compile_nothing():
    """Neither the datasets' C++ helpers, nor the fused operations."""
    start = initialize.initialize_megatron
    how = {"allow_no_cuda": not machine.on_gpu(), "skip_dependency_compilation": True}
    training.initialize_megatron = lambda **arguments: start(**{**arguments, **how})
    training.set_jit_fusion_options = training.warmup_training_kernels = lambda *_, **__: None


def datasets(samples, **_):
    return TEXT[: len(TEXT) // 17 * 17].view(-1, LENGTH + 1), None, None


def forward(batches, model):
    tokens = next(batches).to(machine.device())
    future = torch.ones(1, 1, LENGTH, LENGTH, dtype=torch.bool, device=tokens.device).triu(1)
    positions = torch.arange(LENGTH, device=tokens.device).expand(len(tokens), -1)
    output = model(tokens[:, :-1], positions, future, labels=tokens[:, 1:].contiguous())

    def total(losses):
        count = torch.tensor(losses.numel(), dtype=torch.int, device=losses.device)
        return losses.sum(), count, {"lm loss": torch.stack([losses.sum().detach(), count])}

    return output, total


def main(*flags):
    sys.argv[1:] = [*FLAGS, *flags]
    if not machine.on_gpu():
        sys.argv.append("--use-cpu-initialization")
        hide_the_missing_gpu()
    compile_nothing()
    args = parse_and_validate_args()
    datasets.is_distributed = True
    config = pretrain_cfg_container_from_args(args, gpt_config_from_args(args))
    global_vars.set_run_config(config)
    pretrain(config, datasets, ModelType.encoder_or_decoder, forward)
