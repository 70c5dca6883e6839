# SPDX-License-Identifier: Apache-2.0
"""Refuses ranks whose models differ in tensors that an optimizer without `model=` cannot copy."""

import gc

import torch
from torch.nn import Module

from .._comm.communicator import Communicator
from .._model.inventory import ModelInventory
from .._model.rank_local import RankLocal
from .audit import checksums, fingerprint


def expect_unseen_equal(
    replicas: Communicator,
    inventory: ModelInventory,
    rank_local: RankLocal,
    elsewhere: set[torch.Tensor],
) -> None:
    """Collective. Raises ValueError if the ranks differ in frozen parameters or buffers that belong
    to a module with trained parameters. Call it before the trained ones are made equal.

    Only the garbage collector knows those modules, and asking it takes a tenth of a second. So it
    is asked only if the ranks' trained parameters differ, as they do without a common seed.
    """
    trained = {p.tensor for p in inventory.synced if p.listed}
    if replicas.size == 1:
        return
    if replicas.same([checksums([p.tensor for p in inventory.synced], inventory.device)])[0]:
        return
    # isinstance() would make lazy proxies load, and a module under construction has no members.
    modules = [m for m in gc.get_objects() if issubclass(type(m), Module) and "training" in vars(m)]
    unseen: set[torch.Tensor] = set()
    for module in (m for m in modules if not trained.isdisjoint(m.parameters())):
        unseen.update(p for p in module.parameters() if not p.requires_grad)
        unseen.update(() if rank_local.all_buffers else module.buffers())
    unseen -= {*trained, *inventory.others.values(), *rank_local.tensors(unseen), *elsewhere}
    if not replicas.same([sorted(fingerprint(t) for t in unseen if not t.is_meta)])[0]:
        raise ValueError(
            "scape: the ranks have different frozen parameters or buffers, which DDP would have "
            "copied from rank 0. Pass model=, and name in rank_local what is meant to differ"
        )
