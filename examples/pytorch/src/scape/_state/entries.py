# SPDX-License-Identifier: Apache-2.0
"""A parameter's entry in `opt.state`. The moments are sharded, so it holds nothing."""

from collections import OrderedDict
from collections.abc import Container, Mapping
from typing import Any, NoReturn

from .format import KEY

_WAY_OUT = (
    "the moments are sharded over the ranks. To reset those of a parameter, call "
    "opt.state.pop(p) on all ranks. To read them, call opt.deliver() and opt.adamw_state_dict() "
    "on all ranks. An edited result loads with opt.load_state_dict(), which restarts the warm-up"
)


def _refuse_moments(keys: Container[str]) -> None:
    for key in "exp_avg", "exp_avg_sq":
        if key in keys:
            raise RuntimeError(f"scape: '{key}' cannot be set in opt.state, because {_WAY_OUT}")


def expect_no_moments(state: Mapping[Any, Any]) -> None:
    """Raises RuntimeError if a script has put moments into `opt.state`, as in a new entry."""
    for entry in state.values():
        if isinstance(entry, dict) and len(entry) > (KEY in entry):
            _refuse_moments(entry)


class _NoMoments(KeyError):
    def __str__(self) -> str:  # KeyError would put the text in quotes.
        return str(self.args[0])


class StateEntry(dict[str, Any]):
    """Removing or clearing an entry resets its parameter. Scripts may add keys of their own."""

    def __missing__(self, key: str) -> NoReturn:
        if key in ("exp_avg", "exp_avg_sq", "step"):
            raise _NoMoments(f"scape: opt.state has no '{key}', because {_WAY_OUT}")
        raise KeyError(key)

    def __setitem__(self, key: str, value: Any) -> None:
        _refuse_moments([key])
        super().__setitem__(key, value)

    def __reduce__(self) -> tuple[Any, ...]:
        """A saved copy must load with weights_only=True, which allows OrderedDict."""
        return OrderedDict, (), None, None, iter(self.items())


def new_entry() -> StateEntry:
    return StateEntry({KEY: 0})
