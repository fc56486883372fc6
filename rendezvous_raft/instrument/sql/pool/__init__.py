"""The connections that Rendezvous itself opens to primaries. Start with `primary_pool.py`."""
