"""The gateway: a process without state that collects the calls of clients into streams."""
