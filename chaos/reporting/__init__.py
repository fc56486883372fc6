"""Turns the history of a run into curves and an HTML report."""
