"""Decides whether a model's files have changed since they were stamped, or only their metadata has."""

from __future__ import annotations

import os
from collections.abc import Mapping

from p2pkv.connectors.identity.files.folder import Kind, Listing, Stamp
from p2pkv.connectors.identity.files.watch import Observed


class Changes:
    """The differences between a listing and earlier stamps. Reads no file.

    Args:
        since_ns: when the stamps were taken. A path without one is judged by its ctime.
        grows: whether the engine itself adds files to the listed folders.
    """

    def __init__(
        self, listing: Listing, before: Mapping[str, Stamp], since_ns: int, observed: Observed, *, grows: bool
    ) -> None:
        self._listing = listing
        self._before = before
        self._since_ns = since_ns
        self._observed = observed
        self._grows = grows
        files = [path for path, stamp in listing.stamps.items() if stamp.kind is Kind.FILE and stamp.readable]
        self.touched = [path for path in files if self._is_touched(path)]
        """The files with new timestamps. Unless they are in ``changed``, their content decides."""
        self._all_touched = len(self.touched) == len(files)
        self.changed = [path for path in listing.stamps if self._has_changed(path)]
        """The paths that the engine may have read in another state, the most specific one last."""
        for folder in listing.folders:
            self.changed += self._changed_entries(folder)

    def _is_touched(self, path: str) -> bool:
        before = self._before.get(path)
        now = self._listing.stamps[path]
        return before is not None and (before.changed_ns, before.modified_ns) != (now.changed_ns, now.modified_ns)

    def _has_changed(self, path: str) -> bool:
        before = self._before.get(path)
        now = self._listing.stamps[path]
        if self._grows and (before is None or now.kind is Kind.DIRECTORY):
            return False
        was_only_opened = now.kind is Kind.FILE and before == now
        if path in self._observed.changed and not was_only_opened:
            return True
        if before is None or (before.entries is None and now.entries is not None):
            return now.changed_ns > self._since_ns and not now.explained
        if (before.kind, before.detail, before.readable) != (now.kind, now.detail, now.readable):
            return True
        if not self._is_touched(path):  # FUSE mounts renumber unchanged files, so the inode does not count here
            return False
        if now.kind is Kind.FILE and now.inode != before.inode:
            return True
        is_written = now.kind is not Kind.DIRECTORY and now.modified_ns != before.modified_ns
        if path in self._observed.complete:
            return is_written and now.kind is Kind.LINK  # a new link, which may have led elsewhere in between
        return is_written or self._seems_renamed(path) or self._seems_rewritten(path)

    def _seems_rewritten(self, path: str) -> bool:
        """Return whether nothing explains a file's new ctime. A writer on another host may have restored the mtime."""
        now = self._listing.stamps[path]
        is_recursive_change = self._all_touched and self._is_parent_touched(path)
        return now.kind is Kind.FILE and now.attributes == self._before[path].attributes and not is_recursive_change

    def _seems_renamed(self, path: str) -> bool:
        """Return whether a new ctime suggests that another host has moved a path away and back."""
        now = self._listing.stamps[path]
        # A recursive chmod or chown touches every file, even if it changes nothing.
        has_other_cause = self._all_touched or now.attributes != self._before[path].attributes
        return now.may_be_renamed and self._is_parent_touched(path) and not has_other_cause

    def _is_parent_touched(self, path: str) -> bool:
        parent = os.path.dirname(path)
        return parent not in self._listing.stamps or self._is_touched(parent)

    def _changed_entries(self, folder: str) -> list[str]:
        """Return the entries of a folder that count, and that were added or removed, if only for a while."""
        before = self._before.get(folder)
        entries = self._listing.stamps[folder].entries
        if before is None or before.entries is None or entries is None:
            return []
        names = before.entries - entries
        if not self._grows:
            names |= entries - before.entries
            vanished = self._observed.changed - self._listing.stamps.keys()  # the others are judged one by one
            names |= {os.path.basename(path) for path in vanished if os.path.dirname(path) == folder}
        return [os.path.join(folder, name) for name in sorted(names) if self._counts(folder, name)]

    def _counts(self, folder: str, name: str) -> bool:
        path = os.path.join(folder, name)
        was_directory = path in self._before and self._before[path].kind is Kind.DIRECTORY
        return was_directory or path in self._listing.stamps or self._listing.wants(folder, name)
