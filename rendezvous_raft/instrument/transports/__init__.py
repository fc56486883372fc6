"""Carries the context through HTTP clients, Kafka and thread pools."""
