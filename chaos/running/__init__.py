"""Runs a scenario: the nodes, their network, and the history of what happened."""
