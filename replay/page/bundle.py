"""The dashboard as one HTML document, and the data that a report has inside it.

Those are the timeline, and the moments at which its slider stops. Every position would not fit:
the state digests alone take 32 bytes each.
"""

from __future__ import annotations

import base64
import gzip
import hashlib
import re
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.resources import files
from string import Template

from decodiloco.process.progress import ReportProgress, ignore_progress
from replay.page.indexed_run import NO_REPORT, IndexedRun
from replay.page.moments import Plain
from streams.json_text import to_json

REPORT_BYTES_MAX = 200_000  # of the whole file: the dashboard, and its data
STOPS_MIN = 8  # of merges, and as many of other events
STOPS_MAX = 256
LEARNER_ROWS_MAX = 16_384  # more never fit, so they are not computed
STORE_FAILURES_MAX = 3

SCRIPTS = (
    "format",
    "dom",
    "axis",
    "plot",
    "training",
    "charts",
    "overlay",
    "panels",
    "sources",
    "main",
)
"""Modules in the order of their imports. They become one, so top-level names must be unique."""

_MODULE_SYNTAX = re.compile(r"^import [^;]+;\n|^export ", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Bundle:
    """`text` is JSON, compressed with gzip, in base64. `note` is a failure of the store."""

    text: str
    moments: int
    note: str


async def make_bundle(
    run: IndexedRun,
    arguments: str,
    comparison: Plain,
    wanted: Sequence[int] = (),
    report_progress: ReportProgress = ignore_progress,
) -> Bundle:
    """Packs the data of a single-file report, whose slider stops at only some positions.

    It has a view of the run (a moment) at both ends of the tape and at the `wanted` positions.
    Evenly spread slow merges and notable events (marks) are added: as many as fit into
    REPORT_BYTES_MAX, but at least STOPS_MIN of each.
    """
    history = run.history
    now = await run.now()
    # A first limit: each of 2 * count moments has a row per learner.
    count = LEARNER_ROWS_MAX // (2 * len(history.view.state.learners) + 1)
    count = max(STOPS_MIN, min(STOPS_MAX, count))
    fixed = [*wanted, 1, history.position]
    merges = _spread([column.slowest for column in history.index.columns.complete], count)
    marks = _spread([mark.position for mark in history.index.lanes.marks.values()], count)
    moments, rounds, note = await _read_moments(run, [*fixed, *merges, *marks], report_progress)
    moments[history.position] = now
    timeline = history.timeline() | {"comparison": comparison}
    data = {"timeline": timeline, "arguments": arguments, "notice": run.feed.notice}
    room_bytes = REPORT_BYTES_MAX - len(render_page().encode())
    while True:
        positions = sorted({*fixed, *_spread(merges, count), *_spread(marks, count)})
        kept = [moments[position] for position in positions]
        numbers = (moment["step"] for moment in kept)
        kept_rounds = {merge: rounds[merge] for merge in numbers if merge in rounds}
        first_shown = wanted[0] if wanted else None
        text = _pack({**data, "moments": kept, "rounds": kept_rounds, "at": first_shown})
        if len(text) <= room_bytes or count == STOPS_MIN:
            return Bundle(text, len(kept), note)
        count = max(STOPS_MIN, 3 * count // 4)


async def _read_moments(
    run: IndexedRun, positions: Sequence[int], report_progress: ReportProgress
) -> tuple[dict[int, Plain], dict[int, Plain], str]:
    """Reads what the dashboard shows at these positions, and the last merge before each.

    Returns those by position and by merge number, and the first failure of the store, or "". The
    norms of deltas come from the store, which is no longer asked after a few failures.
    """
    moments: dict[int, Plain] = {}
    rounds: dict[int, Plain] = {}
    failures: list[str] = []
    for done, position in enumerate(positions, 1):
        moments[position] = await run.moment(position)
        merge = moments[position]["step"]
        if merge > run.history.view.state.opening.step and merge not in rounds:
            rounds[merge] = await run.round(merge, with_norms=len(failures) < STORE_FAILURES_MAX)
            if rounds[merge]["note"] not in ("", NO_REPORT):
                failures.append(rounds[merge]["note"])
        report_progress(done, len(positions))
    return moments, rounds, failures[0] if failures else ""


def _spread(positions: list[int], count: int) -> list[int]:
    """At most `count` of them, evenly spaced."""
    count = min(count, len(positions))
    return [positions[index * len(positions) // count] for index in range(count)]


def _pack(data: Plain) -> str:
    text = to_json(data, separators=(",", ":"))
    return base64.b64encode(gzip.compress(text.encode(), mtime=0)).decode()


def render_page(bundle: str = "") -> str:
    """The dashboard of a server or, with a bundle in base64, a report.

    Its content security policy allows only this script and style, and a report no connection.
    """
    style = _read("style.css")
    script = "\n".join(_MODULE_SYNTAX.sub("", _read(f"{name}.js")) for name in SCRIPTS)
    policy = (
        f"default-src 'none'; script-src '{_hash(script)}'; style-src '{_hash(style)}'; "
        "img-src data:; base-uri 'none'; form-action 'none'; require-trusted-types-for 'script'"
    )
    if not bundle:
        policy += "; connect-src 'self'"
    page = Template(_read("page.html"))
    return page.substitute(policy=policy, style=style, script=script, bundle=bundle)


def _read(name: str) -> str:
    return files(__package__).joinpath(name).read_text(encoding="utf-8")


def _hash(text: str) -> str:
    return "sha256-" + base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()
