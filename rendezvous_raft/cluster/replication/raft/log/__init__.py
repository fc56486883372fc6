"""What a member keeps on disk: log segments, metadata and snapshots."""
