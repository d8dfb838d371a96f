"""The benchmarks' hosts treat p2pkv and its baselines alike."""

import socket

import pytest

from p2pkv_benchmarks.harness.hosts import two_hosts
from p2pkv_benchmarks.harness.netns import unavailable_reason

pytestmark = pytest.mark.root


def test_both_ends_of_a_connection_use_cubic():
    if why := unavailable_reason():
        pytest.skip(why)
    option = socket.IPPROTO_TCP, socket.TCP_CONGESTION
    with (
        two_hosts() as hosts,
        hosts.owner.sockets(),
        socket.create_server((hosts.owner.address, 0)) as server,
        hosts.reader.sockets(),
        socket.create_connection(server.getsockname(), timeout=10) as client,
        server.accept()[0] as accepted,
    ):
        assert [end.getsockopt(*option, 5) for end in (client, accepted)] == [b"cubic"] * 2
