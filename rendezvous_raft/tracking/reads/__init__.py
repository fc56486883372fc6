"""The evidence for a read: what the read needs, and how it waits. Start with `read.py`."""
