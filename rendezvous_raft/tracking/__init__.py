"""Tracks each write until it ends, and makes sure that later reads see the write.

This package knows no database driver. `instrument` and `shims` connect it to the drivers. Start
with `DESIGN.md`, `write.py` and `reader.py`.
"""
