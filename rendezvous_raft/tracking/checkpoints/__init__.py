"""Markers without data, which stand for the writes that no context names."""
