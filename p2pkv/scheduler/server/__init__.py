"""The router's servers: the HTTP proxy and the Envoy endpoint picker."""
