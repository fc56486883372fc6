"""The drill: causes incidents, and compares alerts and dashboards with what callers experience."""
