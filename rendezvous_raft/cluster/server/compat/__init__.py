"""Serves the two wire formats of the original Rendezvous."""
