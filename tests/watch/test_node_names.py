"""Tests of how the dashboard labels nodes, in a real browser."""

from __future__ import annotations

from tests.watch.chromium import Browser
from tests.watch.simulated import served, simulated_cell

MARKUP = "<b>x</b>"


def test_ring_labels_nodes_by_name() -> None:
    cell = simulated_cell(7, racks=1)
    names = ["gpu-1", "twin", "twin", "", MARKUP, "ip-10-0-1-23.ec2.internal", "gke-production-pool-5f1c2d3e-x7k2"]
    for node, name in zip(cell.nodes, names, strict=True):
        node.name = name
    ids = [node.node[:6] for node in cell.nodes]
    with Browser() as browser, served(cell) as url:
        browser.open(url)
        browser.until("document.querySelectorAll('#ring .node').length === 7")
        labels = browser.ask("[...document.querySelectorAll('#ring .node text')].map((each) => each.textContent)")
        expected = {"gpu-1", f"twin {ids[1]}", f"twin {ids[2]}", ids[3], MARKUP, "ip-10-0-1-23", "…5f1c2d3e-x7k2"}
        assert set(labels) == expected
        browser.ask("document.getElementById('all').closest('details').open = true")
        browser.until(f"document.getElementById('all').textContent.includes('{MARKUP}')")
        assert browser.ask("document.querySelectorAll('td.name *').length") == 0, "names are text"
        assert browser.complaints == []
