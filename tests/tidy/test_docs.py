"""Links in the docs resolve, and the reference pages are up to date."""

import re
import runpy
from pathlib import Path

import pytest

from tests.tidy.repository import ROOT, text_of, tracked

PAGES = tuple(path for path in tracked() if path.endswith(".md"))
LINK = re.compile(r"(?<!!)\[[^\]\n]+\]\(([^)\s]+)\)")
HEADING = re.compile(r"^#+ (.+)$", re.MULTILINE)


GENERATED_PAGES = runpy.run_path(str(ROOT / "docs" / "generate.py"))["PAGES"]


def anchors_of(text: str) -> set[str]:
    """The anchors of a page's headings, as GitHub generates them."""
    return {
        re.sub(r"[^\w\- ]", "", heading.lower()).strip().replace(" ", "-")
        for heading in HEADING.findall(text)
    }


@pytest.mark.parametrize("path", PAGES)
def test_every_link_leads_somewhere(path):
    for target in LINK.findall(text_of(path)):
        if re.match(r"[a-z]+:", target):
            continue
        place, _, anchor = target.partition("#")
        page = (ROOT / path).parent / place if place else ROOT / path
        assert page.exists(), f"{path}: {target}"
        if anchor:
            assert anchor in anchors_of(page.read_text(encoding="utf-8")), f"{path}: {target}"


@pytest.mark.parametrize("name", sorted(GENERATED_PAGES))
def test_a_reference_page_is_up_to_date(name):
    assert text_of(f"docs/reference/{name}.md") == GENERATED_PAGES[name](), "run: make docs"


def test_decisions_are_numbered_and_have_the_required_sections():
    decisions = sorted(Path(path).name for path in PAGES if path.startswith("docs/decisions/0"))
    assert [name[:4] for name in decisions] == [
        f"{number:04}" for number in range(1, len(decisions) + 1)
    ]
    for name in decisions:
        headings = HEADING.findall(text_of(f"docs/decisions/{name}"))
        assert {"Decision", "Why", "What it costs"} <= set(headings), name


def test_the_index_links_to_every_page():
    linked = {f"docs/{target}" for target in LINK.findall(text_of("docs/README.md"))}
    assert {path for path in PAGES if path.startswith("docs/")} - linked <= {"docs/README.md"}


@pytest.mark.parametrize("path", PAGES)
def test_every_source_file_that_a_page_names_exists(path):
    named = re.findall(r"`((?:streams|decodiloco|replay|tests)/[\w/]+\.py)`", text_of(path))
    assert set(named) - set(tracked()) == set()
