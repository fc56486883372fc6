"""The web console: its static files, what it shows, and how much time it may take."""
