# SPDX-License-Identifier: Apache-2.0
"""The small message by which the ranks agree on a step."""

from array import array
from collections.abc import Sequence

import torch

from .._engine.upload import upload
from .._model.groups import MESSAGE_OPTIONS, Settings

_COMPLEMENT = bytes(range(255, -1, -1))
_HASH_BYTES = 8
DIVISION = "the division of micro-batches"
_SCALARS = ("max_grad_norm", "the number of entries removed from opt.state", DIVISION)


class StepAgreement:
    """One step's flags and hyperparameters, as bytes for an all-reduce that takes their maximum.

    Each hyperparameter byte is also sent inverted. The one all-reduce then yields both its maximum
    and its minimum, which shows whether the ranks differ.

    Attributes:
        message: what is all-reduced, in place.
        used: per parameter, 1 if it has a gradient; after the all-reduce, on any rank.
        moves: per parameter, 1 unless it is frozen or its learning rate is 0; reduced like `used`.
        change_request: nonzero if a rank asks for a regroup. Empty until the first regroup().
        stop: nonzero if a rank has had a SIGTERM.
        times: each replica's time per micro-batch as float16 bytes; see Pace.begin_step().
    """

    def __init__(
        self,
        used: Sequence[bool],
        moves: Sequence[bool],
        scalars: tuple[float, int, int],
        groups: Sequence[Settings],
        device: torch.device,
        change_request: Sequence[bool] = (),
        times: bytes | bytearray = b"",
        stop: Sequence[bool] = (),
    ) -> None:
        fields = (getattr(group, name) for group in groups for name in Settings._fields)
        values = array("f", [*scalars, *fields]).tobytes()
        data = (
            bytearray(times)
            + bytes([*used, *moves])
            + bytes(2 * _HASH_BYTES if used else 0)
            + values
            + values.translate(_COMPLEMENT)
            + bytes([*change_request, *stop])
        )
        self.message = upload(data, torch.uint8, device)
        self.times, rest, self.stop = self.message.tensor_split([len(times), len(data) - len(stop)])
        sizes = [len(used), len(moves), 2 * _HASH_BYTES if used else 0, len(values), len(values)]
        self.used, self.moves, hashes, self._largest, self._complement, self.change_request = (
            rest.split([*sizes, len(change_request)])
        )
        self._hashes = hashes.tensor_split(2)

    def set_weights_hash(self, value: torch.Tensor | None) -> None:
        """Adds a hash of this rank's weights, an int64 on the device, before the all-reduce."""
        if value is not None:
            largest, complement = self._hashes
            torch.bitwise_not(largest.copy_(value.reshape(1).view(torch.uint8)), out=complement)

    def weights_differ(self) -> torch.Tensor:
        """After the all-reduce: whether two ranks have set different hashes."""
        largest, complement = self._hashes
        return (largest > ~complement).any()

    def differences(self) -> torch.Tensor:
        """After the all-reduce: per byte of the hyperparameters, 0 if all ranks have the same."""
        return self._largest ^ ~self._complement

    def densities_agree(self) -> bool:
        """Returns whether all ranks have the same density and damping in every parameter group.
        Call it after the all-reduce. Waits for the device."""
        options = {option for option, _ in differing(self.differences())}
        return options.isdisjoint(MESSAGE_OPTIONS)


def differing(differences: torch.Tensor) -> list[tuple[str, int | None]]:
    """Decodes StepAgreement.differences() into the options that differ between ranks, each with the
    index of its parameter group, or None for a global one. Waits for the device."""
    found: list[tuple[str, int | None]] = []
    for i in differences.view(torch.int32).nonzero().flatten().tolist():
        group, option = divmod(i - len(_SCALARS), len(Settings._fields))
        found.append((_SCALARS[i], None) if group < 0 else (Settings._fields[option], group))
    return found
