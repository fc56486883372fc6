"""The sweep of crowds: fills a node or a gateway with clients, and measures its event loop."""
