"""Shows and measures what Rendezvous does for an application: the demo and the benchmark."""
