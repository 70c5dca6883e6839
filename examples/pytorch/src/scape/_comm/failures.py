# SPDX-License-Identifier: Apache-2.0
"""Decides whether an error means that a peer is lost, and explains it to the user."""

import re
import traceback
from collections.abc import Iterator

import torch
import torch.distributed as dist
from torch.distributed.checkpoint import CheckpointException

from .connections import expect_no_error
from .error_text import without_prefix
from .handlers import handler
from .lifeline import Lifeline, PeerError, job_rank, link_of

_PEER = (
    "another rank is gone or late, or does not make this call, which all have to; restart "
    "all ranks from a checkpoint, or save the others' state or regroup them"
)
# Maps patterns in an error's text to explanations of a failure on this rank. The first match wins.
_LOCAL_CAUSES = {
    r"(?i)cuda.*out of memory|failed to cuda (calloc|malloc)": (
        "this rank's GPU has no memory left for NCCL or CUDA, which cannot use what torch has "
        "cached; lower the batch size, or NCCL's buffers with NCCL_MAX_P2P_NCHANNELS"
    ),
    r"(?i)cuda (driver |runtime )?(error|failure)|unhandled ?cuda ?error": (
        "CUDA has failed on this rank, in this call or in an earlier kernel; run with "
        "CUDA_LAUNCH_BLOCKING=1 to see where"
    ),
}
_REMOTE_CAUSE = (
    r"(?i)time[d ]* ?out|connection (closed|reset|refused)|broken pipe|socket"
    r"|remote ?(error|process)|was aborted|gloo/transport"
)
_GLOO_CAUSE = (
    r"gloo/transport|timeout caused pair closure"  # disconnect() causes the second message
)


def is_peer_lost(
    error: Exception, lifeline: Lifeline | None = None, from_script: bool = False
) -> bool:
    """Whether `error` means that another rank is lost or late, so that the survivors may regroup.

    This checks first whether the group's `lifeline` is cut, and then the error's type: scape raises
    DistNetworkError for aborts, checksum mismatches, timeouts and failed transfers. The error's
    text is the last resort, since torch's collectives raise one type for all causes.

    With `from_script`, fewer texts count, because an error in the user's code need not come from a
    collective. A data loader can time out too.
    """
    if lifeline is not None and lifeline.reason is not None:
        return True
    if isinstance(error, (PeerError, dist.DistNetworkError, dist.DistStoreError)):
        return True
    if from_script:
        return isinstance(error, dist.DistError) or bool(re.search(_GLOO_CAUSE, str(error)))
    if _explains_itself(error) or _local_cause(error):
        return False
    return re.search(_REMOTE_CAUSE, str(error)) is not None


def may_deliver_garbage(group: dist.ProcessGroup | None) -> bool:
    """Whether a standalone group over NCCL has failed. A script's collectives on it may then have
    ended without an error. Does not wait for the device."""
    if (link := link_of(group)) is None or link.device.type != "cuda":
        return False
    try:
        expect_no_error(link.backend)
    except dist.DistNetworkError:
        return True
    return link.lifeline.reason is not None


def has_script_lost_peer(error: BaseException, group: dist.ProcessGroup | None) -> bool:
    """Like is_peer_lost(), but for any exception from a script that uses a standalone `group`.
    After that group has failed, torch's collectives can raise any type of error, for example when
    they unpickle data that never arrived.
    """
    if isinstance(error, CheckpointException):
        return all(has_script_lost_peer(cause, group) for cause, _ in error.failures.values())
    if isinstance(error, RuntimeError) and is_peer_lost(error, from_script=True):
        return True
    if not isinstance(error, Exception) or not may_deliver_garbage(group):
        return False
    modules = (f.f_globals.get("__name__", "") for f, _ in traceback.walk_tb(error.__traceback__))
    return is_peer_lost(error) or any(name.startswith("torch.distributed.") for name in modules)


def _explains_itself(error: Exception) -> bool:
    is_specific = isinstance(error, (PeerError, torch.cuda.OutOfMemoryError))
    return is_specific or not isinstance(error, RuntimeError) or str(error).startswith("scape")


def _local_cause(error: Exception) -> str | None:
    return next((cause for key, cause in _LOCAL_CAUSES.items() if re.search(key, str(error))), None)


@handler
def _explained(rank: int) -> Iterator[None]:
    try:
        yield
    except RuntimeError as error:
        if _explains_itself(error):
            raise
        if is_peer_lost(error):
            raise PeerError(f"scape, rank {rank}: {_PEER} ({error})") from error
        cause = _local_cause(error) or "a collective has failed on this rank"
        raise RuntimeError(f"scape, rank {rank}: {cause} ({error})") from error


@handler
def explain_errors() -> Iterator[None]:
    """Re-raises a collective's error with its likely cause, as a PeerError if a peer is lost."""
    with _explained(dist.get_rank() if dist.is_initialized() else 0):
        yield


@handler
def guarded(group: dist.ProcessGroup | None) -> Iterator[None]:
    """Like explain_errors(). A failure also closes a standalone group, so that the other ranks fail
    at once, and whatever fails on a closed group is a PeerError."""
    if (link := link_of(group)) is None:
        with _explained(dist.get_rank()):
            yield
        return
    lifeline = link.lifeline
    lifeline.check()
    try:
        with _explained(job_rank(group)):
            try:
                yield
            finally:  # check even after an exception, which a failed collective may have caused
                if link.device.type == "cuda":
                    expect_no_error(link.backend)
    except Exception as error:
        if is_peer_lost(error, lifeline):
            lifeline.cut(f"a collective has failed ({without_prefix(error.__cause__ or error)})")
            if not isinstance(error, PeerError):
                lifeline.check()  # raises PeerError with the reason why the group first closed
        raise
    if link.device.type == "cuda":  # an aborted NCCL collective completes without an error
        lifeline.check()
