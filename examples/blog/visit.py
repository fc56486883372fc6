"""Publishes 200 posts as browsers would, and counts the pages and mails that miss theirs."""

from __future__ import annotations

import os
import time
from concurrent.futures import ThreadPoolExecutor

import requests

POSTS = 200
MAIL_S_MAX = 60
BROWSER_HEADERS = {
    "Accept": "text/html",
    "Sec-Fetch-Dest": "document",
    "Sec-Fetch-Site": "same-origin",
}


def visit(number: int) -> tuple[bool, bool]:
    """Returns whether the page after the redirect missed the post, and whether the task did."""
    text = f"post {number}"
    with requests.Session() as browser:
        browser.trust_env = False  # no proxy for this machine
        browser.headers.update(BROWSER_HEADERS)
        page = browser.post(f"http://{os.environ['BLOG_ADDRESS']}/posts", {"text": text})
        if page.status_code != 404:
            page.raise_for_status()
        end = time.monotonic() + MAIL_S_MAX
        while not (mail := browser.get(f"{page.url}/mail")).ok:
            if time.monotonic() > end:
                raise TimeoutError(f"no mail about {page.url}; is the worker running?")
            time.sleep(0.05)
    return page.text != text, mail.text != text


if __name__ == "__main__":
    with ThreadPoolExecutor(4) as pool:
        pages, tasks = map(sum, zip(*pool.map(visit, range(POSTS)), strict=True))
    print(f"{pages} of {POSTS} pages and {tasks} of {POSTS} tasks missed their post")
