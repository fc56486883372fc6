"""Limits, formats and ports that all parts share. Nothing here does I/O."""
