# SPDX-License-Identifier: Apache-2.0
"""Makes scape treat fast local connections as a long link, so that small models use stripes."""

from scape._comm import dense_copy
from scape._comm.host import mailbox, priming, tcp

ROUND_TRIP = 0.1


def pretend_far(round_trip=ROUND_TRIP):
    """Every connection reports this round trip from now on, and keeps its congestion control."""
    state_of = tcp.state_of
    tcp.state_of = lambda s: state_of(s)._replace(round_trip=round_trip, congestion=None)
    mailbox.NEAR_SECONDS = 0


def spread_messages(connections=4, stripe_bytes=32):
    """Optimizers made from now on stripe even short messages, over `connections` in all. A stripe
    of more than twice `stripe_bytes` also has a part that bypasses its slot."""
    pretend_far()
    priming.FIRST_BYTES, priming.STRIPE_BYTES = 8, (stripe_bytes, stripe_bytes)
    priming.MOST_EAGER_BYTES, dense_copy.FIRST_PIECE_BYTES = 0, 1000
    microseconds = round(1e6 * ROUND_TRIP)
    priming._last_plan = priming._Plan(connections, stripe_bytes, 1 << 40, 1, microseconds, 1e9)
