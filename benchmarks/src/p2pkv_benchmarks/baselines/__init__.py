"""Other KV-cache systems, which ``p2pkv bench fetch --rival`` measures as baselines."""
