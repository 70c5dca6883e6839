# SPDX-License-Identifier: Apache-2.0
"""Trainer, Accelerate and Lightning refuse what docs/combinations.md lists."""

import pytest
import workload as w
from combination_table import expect_a_case_per_row
from forking import on_ranks
from scripts import SCRIPTS


@pytest.mark.gloo_only("the refusals do not depend on the device")
@on_ranks(2)
def test_every_row_is_refused(tmp_path):
    for framework, script in SCRIPTS.items():
        expect_a_case_per_row(framework, ["membership always"])
        with pytest.raises(TypeError, match="'membership' is not one of the options"):
            script(w.Run(tmp_path, {"membership": {}}))
