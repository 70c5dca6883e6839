# SPDX-License-Identifier: Apache-2.0
"""The module paths and names of earlier releases. Those of a framework are in its own suite."""

import pickle
import re
import sys
import warnings
from importlib import metadata
from pathlib import Path
from unittest import mock

import pytest
import released_names
import scape
import torch
from reference import SPARSE, mlp, ours, train


def without_frameworks():
    frameworks = {name for names in released_names.NEEDS.values() for name in names}
    sys.modules.update(dict.fromkeys(frameworks))  # importing them now fails
    released_names.check(None)
    with pytest.raises(ImportError):
        import scape.integrations.prepared_optimizer  # noqa: F401


@pytest.mark.gloo_only
def test_released_names_import_without_any_framework(ranks):
    ranks(1, without_frameworks)


def test_an_alias_reads_and_sets_the_names_of_todays_module():
    from scape.control import Control

    assert Control is scape._step.agreement.StepAgreement
    assert scape.replica_keys.Replica is scape._state.replica_keys.ReplicaKey
    assert issubclass(scape.sync.Sync, scape._step.replica.Replica)
    assert pickle.loads(b"cscape.groups\nSettings\n.") is scape.groups.Settings
    group = {"lr": 1, "weight_decay": 0, "betas": (0, 0), "eps": 1}
    assert scape.groups.settings_of(group, 0.5) == (1, 0, 0, 0, 1, 0.5, False)
    names, period = {}, scape._step.audit.PERIOD
    exec("from scape.sync import *", names)
    assert "Sync" in names
    with mock.patch("scape.audit.PERIOD", period + 1):
        assert period + 1 == scape._step.audit.PERIOD
    assert period == scape._step.audit.PERIOD


@pytest.mark.parametrize(
    "use", ["import scape.heap", "from scape import heap", "scape.heap", "from scape.heap import *"]
)
def test_an_alias_warns_once_and_names_the_script(use):
    sys.modules.pop("scape.heap", None)
    vars(scape).pop("heap", None)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        exec(compile(f"{use}\n{use}", "script.py", "exec"), {"scape": scape})
    (warning,) = caught
    assert warning.category is DeprecationWarning and "scape.heap" in str(warning.message)
    assert (warning.filename, warning.lineno) == ("script.py", 1)


def test_unknown_names_are_errors():
    assert not hasattr(scape, "buckets") and not hasattr(scape.bucket, "Buckets")
    with pytest.raises(ModuleNotFoundError):
        import scape.buckets as _  # noqa: F401


def consolidated():
    from scape.integrations.consolidation import whole_state

    model = mlp()
    optimizer = ours(model, SPARSE)
    train(model, optimizer, 2)
    state = whole_state(optimizer, writes=torch.distributed.get_rank() == 1)
    return sorted(
        key for key in state.get("state", {0: {"scape": {}}})[0]["scape"] if key.isdigit()
    )


def test_consolidation_of_0_3_brings_the_state_to_the_rank_that_writes(ranks):
    assert ranks(2, consolidated) == [[], ["0", "1"]]


def test_version_is_that_of_the_headers():
    try:
        metadata.distribution("scape")
    except metadata.PackageNotFoundError:
        pytest.skip("the package is not installed")
    text = (Path(__file__).parents[2] / "include/scape/version.hpp").read_text()
    assert scape.__version__ == ".".join(re.findall(r"SCAPE_VERSION_[A-Z]+ (\d+)", text))
