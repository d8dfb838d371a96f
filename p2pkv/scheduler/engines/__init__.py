"""The router's view of the engines: discovery, health, load and speed."""
