"""Runs clusters on one machine, with emulated distance between regions."""
