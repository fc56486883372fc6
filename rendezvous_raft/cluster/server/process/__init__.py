"""The life of a node: its ports, certificates and memory, its start and its shutdown."""
