"""Have the hosts say something, and read what the report makes of it."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any
from xml.etree.ElementTree import Element, fromstring

from tests.unit.owner.fake_hosts import FakeHost
from wesher.common.rpc.protocol import Facts, Health
from wesher.common.wording.text import Name


def parse(page: str) -> Element:
    """Apart from its head and its entities, the page is XML. Every link must lead to a place on it."""
    assert page.isascii()
    body = fromstring(re.sub(r"&(?!lt|gt|amp)\w+;", "", page[page.index("<body>") : page.rindex("</html>")]))
    ids = [f"#{one.get('id')}" for one in body.iterfind(".//*[@id]")]
    assert len(ids) == len({*ids})
    assert {one.get("href") for one in body.iterfind(".//*[@href]")} <= {*ids, "#closed"}
    return body


def read(page: Element, path: str) -> list[str]:
    return [" ".join("".join(one.itertext()).split()) for one in page.iterfind(f".//{path}")]


def list_blamed(page: Element) -> list[str]:
    return read(page, "div[@class='finding']/span[@class='names']")


def have_say(host: FakeHost, *, failed: str = "", about: str = "", broken: str | None = "", **running: Any) -> None:
    """The host has one problem for each name in `about`."""

    def lie(answer: object) -> object:
        if isinstance(answer, Health):
            return Health(
                problems=tuple(f"{host.name} misses {one}" for one in about.split()),
                subjects=tuple((Name(one),) for one in about.split()),
                broken=None if broken is None else tuple(map(Name, broken.split())),
            )
        if isinstance(answer, Facts):
            members = [
                replace(one, state="failed") if one.name.raw == failed else replace(one, path="direct")
                for one in answer.running.members
            ]
            return replace(answer, running=replace(answer.running, members=(*members,), **running))
        return answer

    host.lie = lie
