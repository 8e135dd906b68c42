"""Renders the tables of the ablations, including the paper's figures. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace

from benchmarks.study import paper
from benchmarks.study.cases import (
    ADOPTED,
    BASE,
    CHIPS,
    DEFAULTS,
    EXTRA_PERCENT,
    INNER_STEPS,
    LEARNERS,
    MOMENTA,
    PARTS,
    RULES,
    SAME_TIME_PERCENT,
    TRANSFERS_STEPS,
    StudyCase,
    codecs_cases,
    quorum_cases,
)
from benchmarks.study.cells import (
    EMPTY_CELL,
    format_difference,
    format_gap,
    format_header,
    format_loss,
    format_row,
)
from benchmarks.study.results import Environment, Result
from benchmarks.study.settings import ideal_time
from benchmarks.study.suite_tables import render_suite
from benchmarks.study.summary import Summary
from decodiloco.config import CodecsConfig
from decodiloco.store.formats.codecs import encoded_bytes

ELEMENTS = 2**20  # whole blocks
SimulatedGoodput = Mapping[tuple[int, int], float]  # (learners, chips) -> goodput in percent


def render_all(
    results: Sequence[Result], environments: Sequence[Environment], modelled: SimulatedGoodput
) -> dict[str, str]:
    """The tables of all pages, keyed by their marker name."""
    summary = Summary(results)
    renderers: dict[str, Callable[[Summary], Iterator[str]]] = {
        "learners": lambda known: _learners(known, modelled),
        "rules": _rules,
        "quorum": _quorum,
        "adoption": _adoption,
        "momentum": _momentum,
        "scavenging": _scavenging,
        "codecs": _codecs,
    }
    # Only the ablations have curves.
    tables = {
        "circumstances": _environment([each for each in results if not each.losses], environments)
    }
    for part, table in renderers.items():
        has_results = any(map(summary.has, PARTS[part]()))
        lines = [*table(summary), *_noise(summary, part)] if has_results else ["No results yet."]
        tables[part] = "\n".join(lines)
    return tables | render_suite(summary)


def _environment(results: Sequence[Result], environments: Sequence[Environment]) -> str:
    machines = sorted({f"{each.cpu}, torch {each.torch}" for each in environments})
    hours = sum(result.cpu_seconds for result in results) / 3600
    return f"The {len(results)} runs took {hours:.1f} hours of one core ({'; '.join(machines)})."


def _learners(summary: Summary, modelled: SimulatedGoodput) -> Iterator[str]:
    yield from format_header(
        "learners", "chips", "loss", "against no failures", "against data parallel",
        "goodput % (tape, model, paper)", "work merged %", "paper: text, vision",
    )  # fmt: skip
    for m in (1, *LEARNERS):
        for chips in CHIPS:
            case = StudyCase(learners=m, chips=chips)
            row = paper.DATA_PARALLEL[chips] if m == 1 else paper.LEARNERS[chips][m]
            tape = _number(summary, case, "goodput")
            model = f"{modelled[m, chips]:.0f}" if chips else "100"
            yield format_row(
                "1: data parallel" if m == 1 else str(m),
                _chips(chips),
                format_loss(summary, case),
                format_difference(summary, case, StudyCase(learners=m)),
                format_difference(summary, case, StudyCase(learners=1, chips=chips)),
                f"{tape}, {model}, {row[0]}",
                _number(summary, case, "merged") if m > 1 else EMPTY_CELL,
                _pair(row[1], row[2]),
            )


def _rules(summary: Summary) -> Iterator[str]:
    yield from format_header(
        "learners", "model", "embedding", "loss", "against mean, mean", "paper: text, vision"
    )
    for m in (8, 16):
        reference = StudyCase(learners=m, rule="mean", embedding_rule="mean")
        for rule in RULES:
            for embedding in RULES:
                case = StudyCase(learners=m, rule=rule, embedding_rule=embedding)
                yield format_row(
                    str(m),
                    rule,
                    embedding,
                    format_loss(summary, case),
                    format_difference(summary, case, reference),
                    _pair(*paper.RULES[m, rule, embedding]),
                )


def _quorum(summary: Summary) -> Iterator[str]:
    yield from format_header(
        "cluster", "K", "grace", "loss", "against K = 1 with grace", "learners in a merge",
        "steps between versions", "work merged %", "goodput % (tape, paper)",
        "paper: text, vision",
    )  # fmt: skip
    reference = StudyCase(learners=8, slower_percent=18)
    for case in quorum_cases():
        unequal = case.slower_percent > 0
        row = paper.QUORUM.get((case.quorum, case.grace)) if unequal else None
        yield format_row(
            "half 18 % slower" if unequal else "equal",
            str(case.quorum),
            "on" if case.grace else "off",
            format_loss(summary, case),
            format_difference(summary, case, reference),
            _number(summary, case, "per_merge", 1),
            _number(summary, case, "steps_between", 1),
            _number(summary, case, "merged"),
            f"{_number(summary, case, 'goodput')}, {row[0] if row else EMPTY_CELL}",
            _pair(row[1], row[2]) if row else EMPTY_CELL,
        )


def _adoption(summary: Summary) -> Iterator[str]:
    yield from format_header(
        "transfer, steps", "method", "loss", "against overwrite", "steps between versions",
        "work merged %",
    )  # fmt: skip
    for steps in TRANSFERS_STEPS:
        for kind in ADOPTED:
            case = StudyCase(adopted=kind, transfer_steps=steps)
            reference = StudyCase(transfer_steps=steps)
            yield format_row(
                f"{steps:g}",
                kind,
                format_loss(summary, case),
                format_difference(summary, case, reference),
                _number(summary, case, "steps_between", 1),
                _number(summary, case, "merged"),
            )


def _momentum(summary: Summary) -> Iterator[str]:
    yield from format_header("momentum", *(f"H = {steps}" for steps in INNER_STEPS))
    for mu in MOMENTA:
        cases = [StudyCase(momentum=mu, inner_steps=steps) for steps in INNER_STEPS]
        yield format_row(f"{mu:g}", *(format_loss(summary, case) for case in cases))
    default_cases = [StudyCase(momentum=0.5, inner_steps=steps) for steps in INNER_STEPS]
    yield format_row(
        "versions of a fragment", *(_number(summary, case, "versions") for case in default_cases)
    )


def _scavenging(summary: Summary) -> Iterator[str]:
    yield from format_header(
        "extra %", "loss", "against no extra", "the same in %", "for data parallelism",
        "time (ideal, paper)",
        "4 learners alone in that time", "against them", "paper: loss in %, text, vision",
    )  # fmt: skip
    for percent in EXTRA_PERCENT:
        case = replace(DEFAULTS, extra_percent=percent)
        alone = replace(DEFAULTS, steps_percent=SAME_TIME_PERCENT.get(percent, 100))
        row = paper.SCAVENGING[percent]
        yield format_row(
            str(percent),
            format_loss(summary, case),
            format_difference(summary, case, DEFAULTS),
            _percent(summary, case, DEFAULTS),
            format_gap(summary, replace(case, learners=1), replace(DEFAULTS, learners=1)),
            f"{_time(summary, case)} ({ideal_time(case):.3f}, {row[0]:.2f})",
            format_loss(summary, alone) if percent else EMPTY_CELL,
            format_difference(summary, case, alone),
            f"{row[3]:+.2f}, {_pair(row[1], row[2])}",
        )


def _codecs(summary: Summary) -> Iterator[str]:
    yield from format_header(
        "codec", "feedback", "bytes an element", "loss", "against bf16", "the same in %",
        "paper: loss in %",
    )  # fmt: skip
    for case in codecs_cases():
        feeds_back = CodecsConfig(delta=case.codec, feedback=case.feedback).feeds_back
        yield format_row(
            case.codec,
            "on" if feeds_back else "off",
            f"{encoded_bytes(ELEMENTS, case.codec) / ELEMENTS:g}",
            format_loss(summary, case),
            format_difference(summary, case, BASE),
            _percent(summary, case, BASE),
            f"{paper.CODECS[case.codec]:+.2f}" if case.codec in paper.CODECS else EMPTY_CELL,
        )


def _noise(summary: Summary, part: str) -> Iterator[str]:
    """One line per group of cases with similar variance."""
    groups: dict[str, list[StudyCase]] = {}
    for case in PARTS[part]():
        if not (case.is_data_parallel and case.chips):  # trains exactly like the failure-free case
            groups.setdefault(_noise_group(part, case), []).append(case)
    for group, cases in groups.items():
        noise = summary.noise(cases)
        if noise is not None:
            yield ""
            yield (
                f"Noise{group}: a difference of two means has a standard error of "
                f"{noise.error:.4f} ({noise.degrees_of_freedom} degrees of freedom); one below "
                f"{noise.margin:.4f} may well be chance (95 %)."
            )


def _noise_group(part: str, case: StudyCase) -> str:
    """Noise grows with the number of learners, and with a momentum that is too high."""
    if part in ("learners", "rules") and case.learners == 16:
        return ", 16 learners"
    if part == "momentum" and case.momentum == MOMENTA[-1]:
        return f", momentum {case.momentum:g}"
    return ", the others" if part in ("learners", "rules", "momentum") else ""


def _percent(summary: Summary, case: StudyCase, other: StudyCase) -> str:
    difference = summary.difference(case, other)
    if difference is None or case == other:
        return EMPTY_CELL
    return f"{100 * difference.mean / summary.spread(other).mean:+.2f}"


def _number(summary: Summary, case: StudyCase, field: str, digits: int = 0) -> str:
    if not summary.has(case):
        return EMPTY_CELL
    return f"{summary.spread(case, field).mean:.{digits}f}"


def _time(summary: Summary, case: StudyCase) -> str:
    if not (summary.has(case) and summary.has(DEFAULTS)):
        return EMPTY_CELL
    elapsed = summary.spread(case, "elapsed_steps").mean
    return f"{elapsed / summary.spread(DEFAULTS, 'elapsed_steps').mean:.3f}"


def _chips(chips: int) -> str:
    return f"{chips / 1e6:g} M" if chips else "none fail"


def _pair(text: float | None, vision: float | None) -> str:
    return EMPTY_CELL if text is None or vision is None else f"{text:g}, {vision:g}"
