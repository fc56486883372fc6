"""A model checker that runs the real Raft rules through every order of a few events."""
