"""A restarted agent whose seeds are all outdated."""

import msgspec

from p2pkv.launch.ports import free_ports
from tests.cluster.agents import until
from tests.unit.agent.nodes import Node, Start


async def test_agent_at_a_new_address_rejoins_through_its_earlier_peer(start: Start, tmp_path) -> None:
    peer = await start()
    config = msgspec.structs.replace(
        peer.config,
        state_dir=str(tmp_path),
        engine=msgspec.structs.replace(peer.config.engine, socket=f"{peer.config.socket_path}2"),
    )
    for port in peer.network.port, free_ports(1)[0]:
        settings = msgspec.structs.replace(config.peer, seeds=(f"127.0.0.1:{port}",))
        await (node := Node(msgspec.structs.replace(config, peer=settings))).start()
        try:
            await node.sees(peer)
            await until((tmp_path / "roster.json").exists)
        finally:
            await node.stop()
