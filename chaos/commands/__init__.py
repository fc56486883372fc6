"""The commands of `python -m chaos` other than `run` and `list`."""
