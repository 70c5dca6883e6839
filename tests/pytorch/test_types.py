# SPDX-License-Identifier: Apache-2.0
"""The public types list what the optimizer takes. tests/consumer/typed_script.py tests mypy."""

import inspect
from pathlib import Path
from typing import get_args

import scape
from scape._model.options import TORCH_FLAGS

OF_INTEGRATIONS = "optimizer_class total_steps consolidate_checkpoints save_adamw_state membership"


def test_the_installed_package_is_marked_as_typed():
    assert Path(scape.__file__).with_name("py.typed").exists()


def test_recipe_has_the_names_of_the_headers():
    assert {*get_args(scape.Recipe)} == {*scape._core.recipes()}


def test_options_has_the_optimizers_arguments_and_their_types():
    arguments = inspect.signature(scape.SparseAdamW).parameters
    others = "params", "lr", "betas", "eps", "weight_decay", "model", *TORCH_FLAGS
    wanted = {name: each.annotation for name, each in arguments.items() if name not in others}
    listed = {name: kind.__forward_arg__ for name, kind in scape.Options.__annotations__.items()}
    of_muon = inspect.getfullargspec(scape.SparseMuon.__init__).kwonlyargs
    for name in *OF_INTEGRATIONS.split(), *of_muon:
        del listed[name]
    assert listed == wanted
