"""The headers by which Rendezvous tells a browser from an API client.

Without them, each read would take a checkpoint, which would hide a fault of the cookie.
"""

from __future__ import annotations

PAGE_HEADERS = {
    "accept": "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8",
    "sec-fetch-dest": "document",
    "sec-fetch-mode": "navigate",
    "sec-fetch-site": "same-origin",
}
