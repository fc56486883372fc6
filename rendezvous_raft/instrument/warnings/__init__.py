"""Warns of libraries and rules that leave an application's reads unprotected."""
