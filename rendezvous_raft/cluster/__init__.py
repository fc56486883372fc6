"""The Raft-replicated store, from the inside out: `core`, `node`, `replication` and `server`.

`interceptor` replicates an HTTP service with the same engine.
"""
