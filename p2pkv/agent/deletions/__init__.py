"""The cell's replicated log of deletions, evictions and lease releases. See ``docs/deletion-log.md``.

:mod:`.log` is the data structure, :mod:`.replica` keeps it in step with peers and applies it, and :mod:`.gate` keeps
fetches from bringing deleted blocks back. :mod:`p2pkv.agent.ops.erase` removes the blocks from this node's tiers.
:mod:`.ages` and :mod:`.summary` limit what a missed entry removes. :mod:`.engines` passes deletions on to the engines,
and :mod:`.late_uploads` keeps shared storage from undoing them.
"""
