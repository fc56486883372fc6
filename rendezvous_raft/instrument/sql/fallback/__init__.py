"""Runs a read on the primary while its replica lags. Start with `read.py`."""
