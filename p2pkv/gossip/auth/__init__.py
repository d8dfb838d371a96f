"""Authentication between agents.

:mod:`.keyring` holds the secret keys that all nodes of a cell share, and :mod:`.keyfile` stores the keys on disk.
:mod:`.sealed` encrypts and authenticates datagrams, :mod:`.tickets` authenticates TCP handshakes, and :mod:`.tls` adds
optional mutual TLS.
"""
