# SPDX-License-Identifier: Apache-2.0
"""Lets Megatron-Core, which assumes a GPU, run on CPUs over gloo. For tests, not for training.

    torchrun --nproc_per_node=2 tests/megatron_core/on_cpu.py SCRIPT [ARGUMENT...]

Dropout must be 0, since nothing here keeps its random numbers apart between ranks.
"""

import contextlib
import copy
import functools
import os
import runpy
import sys
import warnings
from unittest import mock

os.environ["TORCH_COMPILE_DISABLE"] = "1"  # for Megatron's fused operations

import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402

FACTORIES = ("arange", "empty", "empty_like", "full", "ones", "tensor", "zeros")


class _Stream:
    """Also stands in for its events."""

    def __getattr__(self, name):
        return lambda *_, **__: self


def _without_cuda(factory):
    @functools.wraps(factory)
    def make(*args, **kwargs):
        if str(kwargs.get("device")).startswith("cuda"):
            kwargs["device"] = "cpu"
        return factory(*args, **kwargs)

    return make


def _replace_cuda():
    for name in FACTORIES:
        setattr(torch, name, _without_cuda(getattr(torch, name)))
    torch.cuda.current_device = lambda: "cpu"
    torch.cuda.set_device = lambda *_: None
    torch.cuda.synchronize = lambda *_: None
    torch.cuda.get_rng_state = lambda *_: torch.get_rng_state()
    torch.cuda.set_rng_state = lambda *_: None
    stream = _Stream()
    torch.cuda.current_stream = lambda *_: stream
    torch.cuda.Stream = _Stream
    torch.cuda.stream = lambda _: contextlib.nullcontext()
    torch.cuda.is_current_stream_capturing = lambda: False
    torch.Tensor.cuda = lambda tensor, *_, **__: tensor

    convert, start = torch.Tensor.type, dist.init_process_group

    def type_as_on_a_gpu(tensor, *args, **kwargs):  # Megatron's optimizers check its name
        result = convert(tensor, *args, **kwargs)
        return result.replace("torch.", "torch.cuda.") if isinstance(result, str) else result

    torch.Tensor.type = type_as_on_a_gpu
    dist.init_process_group = lambda backend=None, *args, **kwargs: start("gloo", *args, **kwargs)


def allow_sequence_parallelism():
    """Without Transformer Engine or Apex, no norm marks its weights for the sum of gradients."""
    from megatron.core.ops.norm.torch_norm import WrappedTorchNorm as wrapper

    make = wrapper.__new__

    def norm(cls, config, *args, **kwargs):
        plain = copy.copy(config)
        plain.sequence_parallel = False
        module = make(cls, plain, *args, **kwargs)
        for p in module.parameters():
            p.sequence_parallel = config.sequence_parallel
        return module

    wrapper.__new__ = norm


def _on_the_host(values, as_numpy=False, **_):
    """Megatron converts the sizes of the experts' messages only if they are on a GPU."""
    return values.numpy() if as_numpy and torch.is_tensor(values) else values


@contextlib.contextmanager
def importing():
    """Megatron's modules ask for the GPU's properties, after which no rank could be forked."""
    absent = {"is_available": lambda: False, "_lazy_init": mock.Mock(side_effect=RuntimeError)}
    with warnings.catch_warnings(), mock.patch.multiple(torch.cuda, **absent):
        warnings.simplefilter("ignore")  # that Transformer Engine and Apex are missing
        import megatron.core.models.gpt.experimental_attention_variant_module_specs  # noqa: F401
        import megatron.core.nccl_allocator  # noqa: F401  # or each forked rank imports it

        yield


def install():
    with importing():
        from megatron.core import tensor_parallel
        from megatron.core.transformer.moe import token_dispatcher
    token_dispatcher.maybe_move_tensor_to_cpu = _on_the_host
    _replace_cuda()
    allow_sequence_parallelism()
    tensor_parallel.random.initialize_rng_tracker(inference_rng_tracker=True)  # needs no device
    tensor_parallel.model_parallel_cuda_manual_seed = lambda *_, **__: None


if __name__ == "__main__":
    install()
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
