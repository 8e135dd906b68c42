"""Joins the files of this folder into one HTML document that loads nothing else."""

from __future__ import annotations

import base64
import hashlib
import re
from importlib.resources import files
from string import Template

SCRIPTS = ("format", "dom", "axis", "plot", "charts", "overlay", "panels", "sources", "main")
"""Modules in the order of their imports. They become one, so top-level names must be unique."""

_MODULE_SYNTAX = re.compile(r"^import [^;]+;\n|^export ", re.MULTILINE)


def render_page(bundle: str = "") -> str:
    """The page of a server or, with a bundle in base64, a report.

    Its content security policy allows only this script and style, and a report no connection.
    """
    style = _read("style.css")
    script = "\n".join(_MODULE_SYNTAX.sub("", _read(f"{name}.js")) for name in SCRIPTS)
    policy = (
        f"default-src 'none'; script-src '{_hash(script)}'; style-src '{_hash(style)}'; "
        "img-src data:; base-uri 'none'; form-action 'none'; require-trusted-types-for 'script'"
    )
    policy += "" if bundle else "; connect-src 'self'"
    page = Template(_read("page.html"))
    return page.substitute(policy=policy, style=style, script=script, bundle=bundle)


def _read(name: str) -> str:
    return files(__package__).joinpath(name).read_text(encoding="utf-8")


def _hash(text: str) -> str:
    return "sha256-" + base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()
