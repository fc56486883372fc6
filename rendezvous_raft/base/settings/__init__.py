"""Reads settings from files, flags and variables. Only `loader` and its users need pydantic."""
