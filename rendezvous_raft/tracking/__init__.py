"""Tracks each write until it ends, and finds the evidence that a read will see it.

This package knows no database driver. `instrument` and `shims` connect it to the drivers. Start
with `DESIGN.md`, `writes.py` and `reads.py`.
"""
