# SPDX-License-Identifier: Apache-2.0
"""Lets replicas join, leave and fail during training. torchft's Lighthouse tracks the live ones.

    from scape.integrations.torchft import Membership

    member = Membership(optimizer, "http://127.0.0.1:29510")
    for step in member.steps(1000):
        with member.attempt():
            ...

See docs/pytorch/membership.md in the repository.
"""

try:
    import torchft.coordination  # noqa: F401
except ImportError as error:
    raise ImportError(
        "scape: this needs torchft 0.2 with the OpenTelemetry that it was made for; install them "
        "with pip install 'torchft==0.2.*' 'opentelemetry-sdk==1.39.*' "
        f"'opentelemetry-exporter-otlp-proto-http==1.39.*' ({error})"
    ) from error

from .membership import Membership

__all__ = ["Membership"]
