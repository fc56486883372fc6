"""Formats that applications, monitors and commands share. Nothing here does I/O."""
