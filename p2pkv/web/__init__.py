"""HTTP server parts that the agent and the router share.

* :mod:`.server`, :mod:`.connection`, :mod:`.upgrades`: uvicorn's server and protocol, with limits on client input.
* :mod:`.tls`: TLS with certificate reloading.
* :mod:`.thread_pool`: runs CPU-heavy request handling off the event loop.
* :mod:`.problem`, :mod:`.prometheus`: error bodies and metric families.
"""
