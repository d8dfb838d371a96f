"""Operator actions behind the HTTP API.

:mod:`.drain` (with :mod:`.drain_copies`), :mod:`.evict`, :mod:`.explain` and :mod:`.trace_recorder` each implement one
command, and :mod:`.types` defines their requests and responses. :mod:`.log_buffer` keeps recent log lines for support
bundles, :mod:`.log_format` escapes them, and :mod:`.bundle` builds the stateful components.
"""
