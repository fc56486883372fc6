"""What operators do with a cluster, as functions that need no command line."""
