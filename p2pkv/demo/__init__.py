"""The generator of the demo's model, which runs in an engine's environment. The demo itself is in p2pkv-benchmarks."""
