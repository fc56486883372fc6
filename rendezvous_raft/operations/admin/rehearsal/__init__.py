"""Lets `doctor` run a small instrumented application. Start with `report.py`."""
