"""What several directories of tests share, and the plugins that `tests/conftest.py` loads."""
