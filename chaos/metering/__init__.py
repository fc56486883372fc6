"""Measures what a load costs the datastore, the application and the cluster."""
