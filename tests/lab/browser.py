"""Debian's Chromium, driven over WebDriver. The few requests that the tests need don't justify a client library."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from base64 import b64decode
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final

from tests.lab.ci import needs
from tests.lab.until import bound

_OPTIONS: Final = (
    "--headless",
    "--no-sandbox",  # which root can't have
    "--disable-dev-shm-usage",
    "--hide-scrollbars",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND",
)


@dataclass
class Browser:
    port: int
    path: str = "/session"

    def ask(self, path: str, method: str = "POST", **body: object) -> Any:
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=bound(120))) as connection:
            connection.request(method, self.path + path, json.dumps(body) if method == "POST" else None)
            response = connection.getresponse()
            value = json.load(response)["value"]
        assert response.status == 200, value
        return value

    def open(self, file: Path, *, scheme: str = "light", width_px: int = 1220, height_px: int = 900) -> None:
        self._control("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])
        self._control(
            "Emulation.setDeviceMetricsOverride", width=width_px, height=height_px, deviceScaleFactor=1, mobile=False
        )
        self.ask("/url", url=file.as_uri())

    def read(self, selector: str) -> list[str]:
        """Return the text of each matching element that is visible."""
        texts = [self.ask(f"{element}/text", "GET") for element in self._find(selector)]
        return [text for text in texts if text]

    def click(self, selector: str) -> None:
        self.ask(f"{self._find(selector)[0]}/click")

    def photograph(self, last: str) -> bytes:
        """Return a PNG of the page, down to just below the element `last`."""
        page = self.ask(f"{self._find('html')[0]}/rect", "GET")
        end = self.ask(f"{self._find(last)[0]}/rect", "GET")
        clip = {"x": 0, "y": 0, "width": page["width"], "height": end["y"] + end["height"] + 17, "scale": 1}
        return b64decode(self._control("Page.captureScreenshot", clip=clip, captureBeyondViewport=True)["data"])

    def _find(self, selector: str) -> list[str]:
        elements = self.ask("/elements", using="css selector", value=selector)
        return [f"/element/{reference}" for element in elements for reference in element.values()]

    def _control(self, command: str, **parameters: object) -> Any:
        return self.ask("/goog/cdp/execute", cmd=command, params=parameters)


@contextmanager
def open_browser() -> Iterator[Browser]:
    needs(shutil.which("chromedriver") is not None, "chromium-driver")
    with subprocess.Popen(["chromedriver", "--port=0"], stdout=subprocess.PIPE, text=True) as driver:
        try:
            ports = (port for line in driver.stdout or () for port in re.findall(r"successfully on port (\d+)", line))
            browser = Browser(int(next(ports)))
            # The driver's own limit is 60 s, however busy the machine is.
            options = {"args": _OPTIONS, "browserStartupTimeout": round(bound(60) * 1000)}
            session = browser.ask("", capabilities={"alwaysMatch": {"goog:chromeOptions": options}})
            browser.path += f"/{session['sessionId']}"
            try:
                yield browser
            finally:
                browser.ask("", "DELETE")
        finally:
            driver.terminate()
