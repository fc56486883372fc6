"""Metrics and logs. Does not depend on any other part of the system."""
