"""The proofs that Rendezvous needs before it writes to a datastore on its own account.

Readers, monitors and commands share them. Start with `lost_writes.py`, or with DESIGN.md.
"""
