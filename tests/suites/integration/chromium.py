"""Drives one page of headless Chromium with the DevTools protocol, through a pair of pipes.

That needs no library and no port, and the browser ends when the test process does.
"""

from __future__ import annotations

import asyncio
import base64
import itertools
import json
import os
import shutil
import signal
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

PATIENCE_S = 60.0
FLAGS = (
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--blink-settings=primaryHoverType=2,availableHoverTypes=2",  # a mouse
    "--disable-dev-shm-usage",
    "--no-first-run",
    "--no-proxy-server",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--remote-debugging-pipe",
)
KEYS = {"Tab": 9, "Enter": 13}


class Page:
    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process
        self._numbers = itertools.count(1)
        self._session = {}
        self._loaded: set[str] = set()
        self.errors: list[str] = []
        """What the browser's console shows as an error or a warning, and opened dialogs."""
        self.requested: list[str] = []

    async def open(self) -> None:
        target = await self.call("Target.createTarget", url="about:blank")
        self._session = await self.call("Target.attachToTarget", flatten=True, **target)
        for domain in ("Page", "Runtime", "Log", "Network"):
            await self.call(f"{domain}.enable")
        await self.call("Page.setLifecycleEventsEnabled", enabled=True)
        await self.call("Emulation.setFocusEmulationEnabled", enabled=True)

    async def call(self, method: str, **params: object) -> dict:
        number = next(self._numbers)
        command = {"id": number, "method": method, "params": params, **self._session}
        self._process.stdin.write(json.dumps(command).encode() + b"\0")
        async with asyncio.timeout(PATIENCE_S):
            while True:
                message = await self._receive()
                if message.get("id") == number:
                    assert "error" not in message, (method, message)
                    return message["result"]

    async def _receive(self) -> dict:
        message = json.loads((await self._process.stdout.readuntil(b"\0"))[:-1])
        self._note(message.get("method"), message.get("params"))
        return message

    def _note(self, event: str | None, params: dict) -> None:
        if event == "Network.requestWillBeSent":
            self.requested.append(params["request"]["url"])
        elif event == "Page.lifecycleEvent" and params["name"] == "load":
            self._loaded.add(params["loaderId"])
        elif event == "Log.entryAdded" and params["entry"]["level"] in {"error", "warning"}:
            self.errors.append(params["entry"]["text"])
        elif event in {"Runtime.exceptionThrown", "Runtime.consoleAPICalled"}:
            self.errors.append(json.dumps(params))
        elif event == "Page.javascriptDialogOpening":
            pytest.fail(f"the page has opened a dialog: {params}")

    async def visit(self, url: str) -> None:
        """Loads a page. Its address must differ from the current one in more than the fragment."""
        answer = await self.call("Page.navigate", url=url)
        assert "errorText" not in answer
        async with asyncio.timeout(PATIENCE_S):
            while answer["loaderId"] not in self._loaded:
                await self._receive()

    async def leave(self) -> None:
        await self.visit("about:blank")

    async def evaluate(self, expression: str) -> object:
        answer = await self.call("Runtime.evaluate", expression=expression, returnByValue=True)
        assert "exceptionDetails" not in answer, answer
        return answer["result"].get("value")

    async def text(self, selector: str, *wanted: str) -> str:
        """Returns the visible text of the matching elements, as soon as it has all these parts."""
        found = f"[...document.querySelectorAll({json.dumps(selector)})]"
        expression = f"{found}.filter(e => e.checkVisibility()).map(e => e.innerText).join(' ')"
        deadline_s = time.monotonic() + PATIENCE_S
        while True:
            text = " ".join((await self.evaluate(expression)).split())
            if all(part in text for part in wanted):
                return text
            if time.monotonic() > deadline_s:
                whole = await self.evaluate("document.body.innerText")
                pytest.fail(f"{selector} lacks {wanted}: {text!r}\n{whole}\n{self.errors}")
            await asyncio.sleep(0.05)

    async def point_at(self, element: str, *, clicks: bool = False) -> None:
        """Moves the pointer to the element that an expression returns. A click takes a moment."""
        await self.evaluate(f"{element}.scrollIntoView({{block: 'nearest'}})")
        box = await self.evaluate(f"{element}.getClientRects()[0].toJSON()")
        at = {"x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2}
        await self.call("Input.dispatchMouseEvent", type="mouseMoved", **at)
        for kind in ("mousePressed", "mouseReleased") if clicks else ():
            await asyncio.sleep(0.1)
            await self.call(
                "Input.dispatchMouseEvent", type=kind, button="left", clickCount=1, **at
            )

    async def press(self, key: str, *, shift: bool = False) -> None:
        fields = {"key": key, "windowsVirtualKeyCode": KEYS[key], "modifiers": 8 * shift}
        text = "\r" if key == "Enter" else ""
        await self.call("Input.dispatchKeyEvent", type="keyDown", text=text, **fields)
        await self.call("Input.dispatchKeyEvent", type="keyUp", **fields)

    async def emulate(self, *, width: int, scheme: str = "light") -> None:
        size = {"width": width, "height": 600, "deviceScaleFactor": 1, "mobile": False}
        await self.call("Emulation.setDeviceMetricsOverride", **size)
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        await self.call("Emulation.setEmulatedMedia", features=features)

    async def screenshot(self, file: Path) -> None:
        await self.evaluate("scrollTo(0, 0)")
        size = (await self.call("Page.getLayoutMetrics"))["cssContentSize"]
        clip = {**size, "scale": 1}
        shot = await self.call("Page.captureScreenshot", clip=clip, captureBeyondViewport=True)
        file.write_bytes(base64.b64decode(shot["data"]))


@asynccontextmanager
async def chromium(directory: Path) -> AsyncIterator[Page]:
    """Yields an empty page. The browser keeps its files and its log in `directory`."""
    program = shutil.which("chromium")
    if program is None:
        pytest.skip("chromium is not installed")
    as_root = ("--no-sandbox",) if os.geteuid() == 0 else ()  # it does not start otherwise
    directory.mkdir()
    with (directory / "log").open("wb") as log:
        process = await asyncio.create_subprocess_exec(
            *("sh", "-c", 'exec "$@" 3<&0 4>&1 </dev/null >&2', "sh"),  # its pipes are 3 and 4
            *(program, *FLAGS, *as_root, "--hide-scrollbars", f"--user-data-dir={directory}"),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=log,
            env={**os.environ, "XDG_CONFIG_HOME": str(directory), "XDG_CACHE_HOME": str(directory)},
            limit=2**24,
            start_new_session=True,
        )
    try:
        page = Page(process)
        await page.open()
        yield page
    finally:
        process.stdin.close()  # it then exits, and removes its temporary files
        with suppress(TimeoutError):
            await asyncio.wait_for(process.communicate(), 10)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()
