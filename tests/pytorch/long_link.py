# SPDX-License-Identifier: Apache-2.0
"""Makes scape treat fast local connections as a long link, so that small models use stripes."""

from scape._comm import dense_copy
from scape._comm.host import mailbox, priming, tcp
from scape._core import LinkPlan

ROUND_TRIP = 0.1


def pretend_far(round_trip=ROUND_TRIP):
    """Every connection reports this round trip from now on, and has no BBR to warm up."""
    state_of = tcp.state_of
    tcp.state_of = lambda s: state_of(s)._replace(round_trip=round_trip, congestion="")
    mailbox.NEAR_SECONDS = 0


def spread_messages(connections=4, stripe_bytes=32):
    """Optimizers made from now on stripe even short messages, over `connections` in all. A stripe
    of more than twice `stripe_bytes` also has a part that bypasses its slot."""
    pretend_far()
    priming.LEAST_BYTES, priming.LEAST_STRIPED_BYTES = 16, 4 * stripe_bytes
    priming.MOST_EAGER_BYTES, dense_copy.FIRST_PIECE_BYTES = 0, 1000
    priming._last_plan = LinkPlan(connections, stripe_bytes, 1e9, 1 << 40, 1, ROUND_TRIP)
