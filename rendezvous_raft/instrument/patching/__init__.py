"""Replaces functions of libraries with hooks, once the application has imported them."""
