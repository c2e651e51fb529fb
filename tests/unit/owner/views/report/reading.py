"""Have the hosts say something, and read what the report makes of it."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any
from xml.etree.ElementTree import Element, fromstring

from tests.unit.owner.fake_hosts import FakeHost
from wesher.common.rpc.protocol import Facts, Health, Member
from wesher.common.wording.text import Name


def parse(page: str) -> Element:
    """Apart from its head and its entities, the page is XML. Every link must lead to a place on it."""
    assert page.isascii()
    body = fromstring(re.sub(r"&(?!lt|gt|amp)\w+;", "", page[page.index("<body>") : page.rindex("</html>")]))
    ids = [f"#{element.get('id')}" for element in body.iterfind(".//*[@id]")]
    assert len(ids) == len({*ids})
    assert {link.get("href") for link in body.iterfind(".//*[@href]")} <= {*ids, "#closed"}
    return body


def read(page: Element, path: str) -> list[str]:
    return [" ".join("".join(element.itertext()).split()) for element in page.iterfind(f".//{path}")]


def list_blamed(page: Element) -> list[str]:
    return read(page, "div[@class='finding']/span[@class='names']")


def have_say(host: FakeHost, *, failed: str = "", about: str = "", broken: str | None = "", **running: Any) -> None:
    """The host has one problem for each name in `about`."""

    def describe_health() -> Health:
        names = about.split()
        problems = tuple(f"{host.name} misses {name}" for name in names)
        subjects = tuple((Name(name),) for name in names)
        broken_names = None if broken is None else tuple(map(Name, broken.split()))
        return Health(problems=problems, subjects=subjects, broken=broken_names)

    def describe_member(member: Member) -> Member:
        if member.name.raw == failed:
            return replace(member, state="failed")
        return replace(member, path="direct")

    def lie(answer: object) -> object:
        if isinstance(answer, Health):
            return describe_health()
        if isinstance(answer, Facts):
            members = tuple(describe_member(member) for member in answer.running.members)
            return replace(answer, running=replace(answer.running, members=members, **running))
        return answer

    host.lie = lie
