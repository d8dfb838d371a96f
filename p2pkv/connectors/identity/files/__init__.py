"""Identifies a model by its files, for all engines. Every file counts, unless it is known to be harmless.

* ``folder`` lists the files that count, with their state.
* ``hub`` finds a Hugging Face Hub repository in the local cache.
* ``source`` locates one path or repository that an engine reads.
* ``record`` keeps the files' state from before the engine loaded them, and detects changes.
* ``changes`` tells changes of files from those of their metadata.
* ``watch`` observes the writes and renames on this host.
* ``mounts`` determines the type of a file system.
* ``samples`` hashes parts of large files, to detect changes.
* ``known_digests`` keeps the digests of large files.
* ``content`` hashes the files of one source.
* ``model`` combines all sources of an engine into its identity.
* ``background`` lets the engine start while that is in progress.
"""
