"""Compatibility package that keeps the p2pkv 1.0.0 import path of ``P2PKVConnector`` working. The implementation is in
:mod:`p2pkv.connectors.vllm.paged`.
"""
