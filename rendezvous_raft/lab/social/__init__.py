"""A small social network in two regions, and its benchmark. Start with `services.py`."""
