"""Identifies what produced a KV cache, for all engines. An engine's own settings are read in that engine's folder.

* ``files`` identifies a model by its files, with the hash of its ``weights``.
* ``adapter_files`` identifies a LoRA adapter, and ``architecture`` the GPU.
* ``format_items`` formats the results for a layout, and ``model_identity`` turns them into a ``Store``'s fields.
"""
