"""The TCP transport (:mod:`.transport`), its connection pool (:mod:`.pool`) and congestion control setting."""
