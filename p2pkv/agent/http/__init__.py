"""The agent's HTTP API.

:mod:`.app` builds the application and runs the server. Routes are in :mod:`.status_routes`, :mod:`.query_routes` and
:mod:`.admin_routes`, with :mod:`.views` for their responses. :mod:`.auth` checks tokens, :mod:`.limits` and
:mod:`.throttle` bound the load, :mod:`.bodies` decodes requests, :mod:`.errors` formats errors, and :mod:`.openapi`
generates the schema.
"""
