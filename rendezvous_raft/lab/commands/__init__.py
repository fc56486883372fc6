"""The commands `rendezvous demo` and `rendezvous bench`."""
