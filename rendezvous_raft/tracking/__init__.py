"""Follows a write to its end, and finds the evidence that a read needs. Knows no driver.

`instrument` and `shims` build on this package. `DESIGN.md` describes it; start with `reads.py`.
"""
