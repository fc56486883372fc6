"""Tells a browser from an API client, by the headers of an HTTP request.

A browser keeps Rendezvous's cookie, which names its recent writes. So its page views are the first
to do without a checkpoint when that gets expensive. Any other caller gives way later, and has
records of its writes (`callers.py`). A caller counts as a browser only if it sends a header that no
HTTP library sends by itself.
"""

from __future__ import annotations

from collections.abc import Callable


def is_browser(header: Callable[[str], str]) -> bool:
    """Returns whether a browser has made a request, and would have added the site's cookies.

    `header` returns the value of the header with a lower-case name, or an empty text.
    """
    if not (site := header("sec-fetch-site")):
        # Without HTTPS, browsers send no `Sec-Fetch-*`. They send this one when they load a page.
        return bool(header("upgrade-insecure-requests"))
    if header("sec-fetch-dest") == "document" or (
        site == "none" and header("sec-fetch-mode") != "cors"
    ):
        return True
    # A script decides whether its call carries cookies. One with a key often sends none.
    if site == "same-origin" and not (header("authorization") or header("x-api-key")):
        return True
    return site != "cross-site" and bool(header("cookie"))
