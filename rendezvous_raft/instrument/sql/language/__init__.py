"""Knows SQL: what an application's statement does, and which statements Rendezvous sends."""
