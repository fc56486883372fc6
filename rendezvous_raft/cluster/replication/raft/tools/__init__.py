"""Offline tools for a data directory that no node uses."""
