"""Replicated datastores on one machine. `geo.py` has their interface."""
