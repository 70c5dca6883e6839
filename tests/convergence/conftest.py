# SPDX-License-Identifier: Apache-2.0
import pytest


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "slow: a long case, which CI runs only in rotation")
