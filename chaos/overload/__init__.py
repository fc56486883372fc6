"""Offers slow nodes more and less than they can carry, and measures what shards gain."""
