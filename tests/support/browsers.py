"""The headers by which Rendezvous tells a browser from an API client, for tests that play one."""

from __future__ import annotations

PAGE_HEADERS = {
    "accept": "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8",
    "sec-fetch-dest": "document",
    "sec-fetch-mode": "navigate",
    "sec-fetch-site": "same-origin",
}
"""What a browser sends when its user follows a link or submits a form."""
SCRIPT_HEADERS = PAGE_HEADERS | {
    "accept": "*/*",
    "sec-fetch-dest": "empty",
    "sec-fetch-mode": "cors",
}
"""What a browser sends when the script of a page calls its own site."""


def browser_of(site):
    """Returns a test client of a Flask application that sends the headers of a browser."""
    client = site.test_client()
    for name, value in PAGE_HEADERS.items():
        client.environ_base[f"HTTP_{name.upper().replace('-', '_')}"] = value
    return client
