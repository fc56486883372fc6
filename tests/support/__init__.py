"""The plugins that `tests/conftest.py` adds to pytest."""
