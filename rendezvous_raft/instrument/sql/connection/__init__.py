"""The application's connection: its transaction, its server, and internal statements on it."""
