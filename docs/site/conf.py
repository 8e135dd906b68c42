"""Sphinx settings for `make site`.

The pages stay plain Markdown that also reads well in the repository. So the source folder is the
repository's root, and what only a site needs is added here: the sidebar and the algorithm's source.
"""

import re
import shutil
import tomllib
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]

project = "decodiloco"
release = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["version"]

extensions = ["myst_parser"]
root_doc = "README"
include_patterns = ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "docs/**.md"]
exclude_patterns = [".*", "runs", "site"]  # only to save the time of searching them
myst_heading_anchors = 4  # as GitHub makes them, so that links to sections are checked too
highlight_language = "none"
smartquotes = False  # it would turn the two hyphens of an option into a dash

html_theme = "furo"
html_title = f"{project} {release}"
html_static_path = ["static"]
html_css_files = ["site.css"]
html_show_copyright = html_copy_source = html_use_index = False

# Their tables of constants and invariants would crowd the guides out of a user's search results.
UNSEARCHED = "docs/contributing/times", "docs/contributing/simulation"

ALGORITHM = """
## The source of algorithm.py

```{literalinclude} /decodiloco/algorithm.py
:language: python
```
"""


def sidebar() -> str:
    """One group for each section of the manual's index, with the pages that it lists."""
    _, *sections = (ROOT / "docs/README.md").read_text("utf-8").split("\n## ")
    text = "\n```{toctree}\n:hidden:\ndocs/README\n```\n"
    for section in sections:
        links = re.findall(r"^- \[(.+?)\]\((.+?)\.md\)", section, re.MULTILINE)
        entries = "".join(f"{title} <docs/{page}>\n" for title, page in links)
        text += f"\n```{{toctree}}\n:hidden:\n:caption: {section.splitlines()[0]}\n{entries}```\n"
    return text


def complete_page(app: Any, name: str, source: list[str]) -> None:
    if name == root_doc:
        source[0] += sidebar()
    elif name == "docs/how-to/outer-step":
        source[0] += ALGORITHM
    elif name in UNSEARCHED:
        source[0] = "---\nno-search: true\n---\n" + source[0]


def write_index(app: Any, error: Exception | None) -> None:
    if error is None:
        shutil.copy(app.outdir / "README.html", app.outdir / "index.html")


def setup(app: Any) -> None:
    app.connect("source-read", complete_page)
    app.connect("build-finished", write_index)
