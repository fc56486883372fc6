"""Adds and retires shards as the load changes. DESIGN.md explains how."""
