# SPDX-License-Identifier: Apache-2.0
"""Observes what a recipe has chosen, and imitates other releases."""

import io
import re
from contextlib import contextmanager, redirect_stderr
from unittest import mock

from scape import _core
from scape._state import saved_settings


def settings(optimizer):
    """Returns the settings that repr shows."""
    return eval(f"dict({repr(optimizer).splitlines()[1]})")


@contextmanager
def announcements():
    """Yields a list that afterwards has the lines that scape has printed."""
    lines = []
    with redirect_stderr(io.StringIO()) as stderr:
        yield lines
    lines += re.findall(r"^scape: .*", stderr.getvalue(), re.M)


def recommending(**values):
    """In this context, the recommended recipe has these values."""
    recipes = _core.recipes()
    recipes["recommended"].update(values)
    return mock.patch.object(_core, "recipes", lambda: recipes)


def as_release_0_7():
    """In this context, a saved state does not record its settings."""
    return mock.patch.object(saved_settings, "record_of", lambda options: {})
