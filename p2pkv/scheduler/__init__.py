"""The router: sends each request to the replica with the lowest predicted TTFT.

* :mod:`.server`: the HTTP proxy and the Envoy endpoint picker, which receive the requests.
* :mod:`.requests`: parses a request's route and body, and obtains its tokens.
* :mod:`.engines`: discovers the engines and tracks their health, load and speed.
* :mod:`.routing`: looks the prompt up in the prefix index and predicts each engine's TTFT.
* :mod:`.policy`: loads a policy file and runs its plugins.
* :mod:`.plugins`: the plugin interface, and the built-in filters, scorers and pickers. Add a new scorer here.
"""
