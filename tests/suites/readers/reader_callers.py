"""The rows of the table of readers: the kinds of callers.

A caller gets the site and a new item. It has the item written while the replica lags, and returns
the headers with which a reader is then asked for that item. Real services make these headers.
"""

from __future__ import annotations

from functools import partial
from uuid import uuid4

from reader_site import OTHER_NAME
from support.browsers import PAGE_HEADERS

from rendezvous_raft.context import CONTEXT_HEADER
from rendezvous_raft.propagation.cookie import TOKEN_HEADER


class Visitor:
    """A browser, or an API client with its own credentials. It calls the shop, or else `url`."""

    def __init__(self, site, *, is_browser, keeps_cookies=False, returns_token=False, url=""):
        self._site, self._url, self._cookies = site, url or site.shop, {}
        self._keeps_cookies, self._returns_token = is_browser or keeps_cookies, returns_token
        api_headers = {"accept": "application/json", "authorization": f"Bearer {uuid4().hex}"}
        self.headers = dict(PAGE_HEADERS if is_browser else api_headers)

    def steps(self, method, steps, item):
        return self.send(method, f"/steps/{item}?steps={steps}").json()

    def send(self, method, path):
        response = self._site.http.request(method, self._url + path, headers=self.headers)
        response.raise_for_status()
        if self._keeps_cookies and response.cookies:
            self._cookies |= response.cookies
            self.headers["cookie"] = "; ".join(map("=".join, self._cookies.items()))
        if self._returns_token and TOKEN_HEADER in response.headers:
            self.headers[TOKEN_HEADER] = response.headers[TOKEN_HEADER]
        return response


browser = partial(Visitor, is_browser=True)
api_client = partial(Visitor, is_browser=False)


def one_request(method, steps, visitor=browser):
    return lambda site, item: visitor(site).steps(method, steps, item)


def next_request(visitor, path="/items"):
    """A visitor writes. Its next request makes the shop call the reader."""

    def caller(site, item):
        (user := visitor(site)).send("POST", f"{path}/{item}")
        return user.steps("GET", "call", item)

    return caller


def at_the_reader(visitor):
    """A visitor writes at the shop, and then calls the reader itself."""

    def caller(site, item):
        (user := visitor(site)).send("POST", f"/items/{item}")
        return user.headers

    return caller


def after_another_write(method, steps):
    def caller(site, item):
        browser(site).send("POST", f"/items/{item}")
        return browser(site).steps(method, steps, item)

    return caller


def unconnected(headers, *, through_shop=False):
    """The reader, or the shop before it, gets headers that say nothing about the write."""

    def caller(site, item):
        browser(site).send("POST", f"/items/{item}")
        if not through_shop:
            return headers
        return site.http.get(f"{site.shop}/steps/{item}?steps=call", headers=headers).json()

    return caller


def run_task(site, message, steps, item):
    return site.http.post(f"{site.shop}/task/{item}?steps={steps}", json=message).json()


def task_after_task(site, item):
    """A user presses "pay" twice. The second task calls the reader."""
    user = browser(site)
    first, second = (user.steps("POST", "send", item) for _ in range(2))
    run_task(site, first, "write", item)
    return run_task(site, second, "call", item)


def page_after_task(site, item):
    run_task(site, (user := browser(site)).steps("POST", "send", item), "write", item)
    return user.steps("GET", "call", item)


def parallel_write(site, item):
    """A request calls two services at once. One writes, and then the other reads."""
    headers = browser(site).steps("POST", "call", item)
    sent = {CONTEXT_HEADER: headers[CONTEXT_HEADER]}
    site.http.post(f"{site.shop}/items/{item}", headers=sent).raise_for_status()
    return headers


def behind_gateway(language, visitor, route):
    """A visitor writes and reads through a gateway with the middleware.

    With the route "echo", the gateway calls the reader. With "relay", the shop is between them.
    """

    def caller(site, item):
        with site.middleware(language, next_url=f"{site.shop}/{route}") as url:
            (user := visitor(site, url=url)).send("POST", f"/next/items/{item}")
            return user.send("GET", f"/next/items/{item}").json()

    return caller


def under_other_name(caller_of):
    """The shop is a second application, whose rule names the database differently."""

    def caller(site, item):
        with site.python(OTHER_NAME) as url:
            return caller_of(partial(browser, url=url))(site, item)

    return caller


DAMAGED = {CONTEXT_HEADER: "damaged"}

SHARED_CALLERS = {
    "page that reads its write": one_request("POST", "write,call"),
    "page after a redirect": next_request(browser),
    "task from a queue": one_request("POST", "write,send"),
    "script": lambda site, item: site.script("write,send", item),
    "fresh read": after_another_write("GET", "call_freshly"),
    "API client without a cookie": next_request(api_client),
    "task without a context": unconnected({}),
    "API client with the token": next_request(partial(api_client, returns_token=True)),
    "form after another's write": after_another_write("POST", "call"),
    "page after another's write": after_another_write("GET", "call"),
    "page after a primary's row": one_request("GET", "read,another_writes,read_primary,call"),
    "task after another task": task_after_task,
    "API client with cookie jars": next_request(partial(api_client, keeps_cookies=True)),
    "read under a lock": one_request("POST", "read,another_writes,lock,call", api_client),
    "page after a stream's write": next_request(browser, "/stream"),
    "page after a task's write": page_after_task,
    "call that lost its context": unconnected({"accept": "*/*"}, through_shop=True),
    "page after a call": one_request("GET", "post_to_service,call"),
    "page after a plain service": one_request("GET", "post_to_plain_service,call"),
    "page after a failed call": one_request("GET", "post_without_answer,call"),
    "read of a parallel write": parallel_write,
    "call with a damaged context": unconnected(DAMAGED),
}
"""The kinds of work of the table of outcomes. Where that work reads, this one calls the reader."""

CALLERS = SHARED_CALLERS | {
    "call after a damaged context": unconnected(DAMAGED, through_shop=True),
    "page that has read before": after_another_write("GET", "read,call"),
    "browser at the reader": at_the_reader(browser),
    "API client at the reader": at_the_reader(api_client),
    "API client, Node.js gateway": behind_gateway("node", api_client, "echo"),
    "API client, Node.js gateway, shop": behind_gateway("node", api_client, "relay"),
    "browser, Node.js gateway": behind_gateway("node", browser, "echo"),
    "API client, Go gateway": behind_gateway("go", api_client, "echo"),
    "browser, Go gateway": behind_gateway("go", browser, "echo"),
    "two names for one database": under_other_name(partial(one_request, "POST", "write,call")),
    "two names, page after a redirect": under_other_name(next_request),
}

MAY_GIVE_WAY = {
    "form after another's write",
    "page after another's write",
    "page after a primary's row",
    "page that has read before",
    "call that lost its context",
    "read of a parallel write",
}
"""The rows whose item a read may miss at the level of own writes, because it is not its own."""

WITHOUT_A_ROW = {
    "page 2.5 s after the write": "sends the context of a page after a redirect",
    "call with a 1 s timeout": "sends the context of a page that reads its write",
    "work after the response": "the same",
    "streamed response": "the same",
    "task, up to 3 deliveries": "sends the context of a task from a queue",
    "bystander, shares the pool": "needs no write",
    "bystander of API clients": "the same",
    "long poll": "sends the context of a page after a primary's row",
    "page that reads a row again": "the same",
    "subscription to events": "the same",
    "loader after its request": "the same",
    "worker of an unknown queue": "sends the context of a script",
    "page after a late commit": "sends the context of a page after a stream's write",
}
"""The other common kinds of the table of outcomes. They differ only within their own process."""
