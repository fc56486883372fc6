"""The Raft rules: messages, elections, replication and commit. They do no I/O."""
