"""Builds the responses of ``/v1/nodes`` and ``/v1/blocks``."""

from __future__ import annotations

from collections.abc import Mapping

from p2pkv.agent.data_plane import DataPlane
from p2pkv.gossip.addresses import format_address
from p2pkv.query.types import Blocks, LocalNodeInfo, NamespaceBlocks, Nodes, PeerRow, SeedRow


def nodes(plane: DataPlane, layout_conflicts: Mapping[int, list[str]]) -> Nodes:
    """Describe this node, its peers, and the seeds that it could not join."""
    stats = plane.store.stats()
    return Nodes(
        me=LocalNodeInfo(
            node=str(plane.identity.node),
            name=plane.network.card.name,
            epoch=plane.identity.epoch,
            address=format_address(plane.network.card.address),
            socket=plane.engines.path,
            transports=plane.transfers.transports.names(),
            why_no_nixl=plane.transfers.transports.why_no_nixl,
            arena_bytes=stats.capacity_bytes,
            live_bytes=stats.live_bytes,
            blocks=stats.blocks_live,
            engines=[connection.name for connection in plane.engines.connections],
            hbm_bytes=plane.hbm.capacity_bytes,
            hbm_blocks=plane.hbm.blocks,
        ),
        peers=[
            PeerRow(
                node=str(peer.node),
                name=peer.card.name,
                epoch=peer.epoch,
                address=format_address(peer.address),
                http=peer.card.http,
                state=peer.state.value,
                age_ms=peer.age_ms,
                rtt_ms=peer.rtt_ms,
                seq=peer.seq,
                entries=peer.entries,
                transports=peer.card.transports,
                transport=plane.transfers.transports.pick(int(peer.node)).name,
                layout_conflicts=layout_conflicts.get(peer.node, []),
            )
            for peer in plane.network.peers()
        ],
        unmet_seeds=[
            SeedRow(address=seed.address, why=seed.why.code, text=seed.why.value[0], hint=seed.hint)
            for seed in plane.network.unmet_seeds()
            if seed.why is not None
        ],
    )


def blocks(plane: DataPlane, namespace: int | None, limit: int) -> Blocks:
    """List this node's blocks by namespace, with at most ``limit`` hashes in total."""
    found = []
    for layout in plane.store.layouts():
        if namespace in (None, layout.namespace):
            hashes = [key.hex() for key in plane.store.keys(layout.namespace, limit)]
            limit -= len(hashes)
            name, count = f"{layout.namespace:016x}", plane.store.count(layout.namespace)
            found.append(NamespaceBlocks(name, layout.asdict(), count, hashes))
    return Blocks(str(plane.identity.node), found)
