"""What a request does apart from any datastore: its start, holds, work and fresh blocks."""
