"""The clients and applications that put load on the cluster during a run."""
