"""The parts of a request that need no driver: its start, `hold()`, `Work` and `fresh()`."""
