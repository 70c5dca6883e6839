# SPDX-License-Identifier: Apache-2.0
"""Chooses the densities of an optimizer with `least_density`.

The C++ step measures the times, and chooses by itself for a C++ trainer. Here all engines of all
parts of a model need one density, since they share a link, and copies of a tensor must stay equal.
So the times are summed along with the skip flag, and all ranks give that mean to the library's
controller, in detail/optimizer/density_control.hpp.
"""

from collections import deque

from .. import _core
from .._engine.posts import Posts
from .._model.options import Options

LAG: int = _core.LINK_LAG


class LinkFollower:
    """All ranks must make the same calls.

    Attributes:
        posts: for each step, the transfer and the compute time of the step before it, summed over
            the parts of the model.
    """

    def __init__(self, options: Options) -> None:
        self.posts, self._step = Posts(LAG), 0
        bounds = options.least_density, options.density
        self._controller = _core.DensityController(*bounds, has_delay=bool(options.delay))
        self._given = options.densities
        # The densities from the step whose times are read next up to the step that begins next.
        self._densities = deque([self._controller.density()] * (LAG + 2), LAG + 2)

    def begin_step(self, calls: int) -> tuple[int, float]:
        """Returns this step's number for `posts`, and the density of the step after it. `calls` is
        the number of the run's earlier steps."""
        if times := self.posts.read(self._step - LAG):
            self._controller.add(self._densities[0], *times)
        is_given = calls + 1 < len(self._given)
        self._densities.append(self._given[calls + 1] if is_given else self._controller.density())
        self._step += 1
        return self._step - 1, self._densities[-1]
