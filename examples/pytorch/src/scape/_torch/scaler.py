# SPDX-License-Identifier: Apache-2.0
"""The internals of an enabled torch.amp.GradScaler."""

import torch
from torch.amp import GradScaler


def device_numbers(scaler: GradScaler) -> dict[str, torch.Tensor]:
    """Returns the device tensors that scaler.state_dict() would synchronize on, keyed by the name
    of the method that reads each."""
    if scaler._scale is None:
        return {}
    return {"get_scale": scaler._scale, "_get_growth_tracker": scaler._growth_tracker}


def forget_step(scaler: GradScaler, optimizer: torch.optim.Optimizer | None = None) -> None:
    """Forgets the calls of unscale_() and step() since update(), for one optimizer or for all."""
    if optimizer is None:
        scaler._per_optimizer_states.clear()
    else:
        scaler._per_optimizer_states.pop(id(optimizer), None)


def allow_update(scaler: GradScaler, optimizer: torch.optim.Optimizer, on: torch.device) -> None:
    """Lets scaler.update() run after a step that ended before its overflow check. Without a
    recorded check, update() would raise."""
    if scaler._scale is None:
        scaler._lazy_init_scale_growth_tracker(on)
    scaler._found_inf_per_device(optimizer).setdefault(on, torch.zeros((), device=on))
