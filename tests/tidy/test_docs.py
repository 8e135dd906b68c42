"""Links in the docs resolve, and the reference pages are up to date."""

import re
import runpy

import pytest

from tests.tidy.repository import ROOT, text_of, tracked

PAGES = tuple(path for path in tracked() if path.endswith(".md"))
LINK = re.compile(r"(?<!!)\[[^\]\n]+\]\(([^)\s]+)\)")
HEADING = re.compile(r"^#+ (.+)$", re.MULTILINE)


GENERATED_PAGES = runpy.run_path(str(ROOT / "docs" / "generate.py"))["PAGES"]


def anchors_of(text: str) -> set[str]:
    """A page's explicit anchors, and those that GitHub generates for its headings."""
    return set(re.findall(r'<a id="(\w+)">', text)) | {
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
    assert text_of(f"docs/{name}") == GENERATED_PAGES[name](), "run: make docs"


def test_every_decision_has_its_reason_and_its_cost():
    _, *decisions = text_of("docs/explanation/decisions.md").split("\n## ")
    assert decisions
    for text in decisions:
        assert "**Why.**" in text and "**Cost.**" in text, text


def test_every_page_that_a_message_comment_or_config_names_exists():
    named = {
        (path, page)
        for path in tracked()
        for page in re.findall(r"\bdocs/[\w/-]+\.md", text_of(path))
    }
    assert {(path, page) for path, page in named if page not in PAGES} == set()


def test_the_index_links_to_every_page():
    linked = {f"docs/{target}" for target in LINK.findall(text_of("docs/README.md"))}
    assert {path for path in PAGES if path.startswith("docs/")} - linked <= {"docs/README.md"}


@pytest.mark.parametrize("path", PAGES)
def test_every_source_file_that_a_page_names_exists(path):
    named = re.findall(
        r"`((?:streams|decodiloco|replay|tests|benchmarks)/[\w/]+\.py)`", text_of(path)
    )
    assert set(named) - set(tracked()) == set()


@pytest.mark.parametrize("path", PAGES)
def test_every_module_that_a_page_runs_exists(path):
    for module in re.findall(r"python -m ((?:tests|benchmarks)[\w.]*\w)", text_of(path)):
        place = module.replace(".", "/")
        assert {f"{place}.py", f"{place}/__main__.py"} & set(tracked()), module


def test_the_manual_and_the_readme_stay_short():
    sizes = [len(text_of(path).splitlines()) for path in PAGES if path.startswith("docs/")]

    assert len(sizes) <= 55 and sum(sizes) <= 8500
    assert len(text_of("README.md").splitlines()) <= 150


def test_the_algorithm_points_to_files_that_exist():
    named = set(re.findall(r"\w+/[\w/]+\.py", text_of("decodiloco/algorithm.py")))

    assert named and named - set(tracked()) == set()
