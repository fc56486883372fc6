"""The life of a write: its marker, its registration with a cluster, and its end."""
