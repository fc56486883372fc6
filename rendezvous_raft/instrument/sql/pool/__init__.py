"""The connections that Rendezvous opens to primaries, for fallback reads and checkpoints."""
