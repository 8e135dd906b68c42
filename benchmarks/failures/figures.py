"""The figures of finished trials, as lines of Markdown. A trial is the content of its JSON file."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import pairwise

from benchmarks.failures import link
from benchmarks.failures.case import OURS
from benchmarks.failures.schedule import BATCH, MACHINES, ROW_SECONDS, STEP_SECONDS


def goodput(trial: dict) -> float:
    """The time of the rows in the final model at full speed, over the time of all machines."""
    return trial["rows"] * ROW_SECONDS / (len(MACHINES) * trial["seconds"])


def seconds_to_reach(trial: dict, target: float) -> float | None:
    """When the loss first falls to `target`, on a straight line between two measurements."""
    for (start, before), (end, after) in pairwise(trial["losses"]):
        if after <= target < before:
            return start + (end - start) * (before - target) / (before - after)
    return None


def peers_of(trials: list[dict], ours: dict) -> list[dict]:
    """In the same setting and schedule. The best, which has the lowest final loss, is first."""
    same = [x for x in trials if (x["setting"], x["seed"]) == (ours["setting"], ours["seed"])]
    return sorted((x for x in same if x["system"] != OURS), key=lambda x: x["loss"])


def report_lines(trials: list[dict]) -> Iterator[str]:
    ours = [each for each in trials if each["system"] == OURS]
    yield from table(map(result_row, trials))
    yield from table(race_row(x, peer) for x in ours for peer in peers_of(trials, x))
    yield from table(map(store_row, ours))
    yield from table(link_row(each) for each in trials if each["link"])


def table(rows: Iterable[dict[str, str]]) -> Iterator[str]:
    if not (rows := [*rows]):
        return
    widths = {key: max(len(key), *(len(row[key]) for row in rows)) for key in rows[0]}
    header = {key: key for key in widths}
    rule = {key: "-" * width for key, width in widths.items()}
    yield ""
    for row in (header, rule, *rows):
        yield "| " + " | ".join(row[key].ljust(width) for key, width in widths.items()) + " |"


def cell_of(trial: dict) -> dict[str, str]:
    return {"setting": trial["setting"], "seed": str(trial["seed"]), "system": trial["system"]}


def result_row(trial: dict) -> dict[str, str]:
    return cell_of(trial) | {
        "limit": f"{trial['limit']:.1%}",
        "goodput": f"{goodput(trial):.1%}",
        "of limit": f"{goodput(trial) / trial['limit']:.3f}",
        "seconds": f"{trial['seconds']:.0f}" + (", cut off" if trial["is_cut_off"] else ""),
        "rows": f"{trial['rows'] / (trial['steps'] * BATCH):.1%}",
        "loss": f"{trial['loss']:.3f}",
        "against alone": f"{trial['loss'] / trial['loss_alone'] - 1:+.1%}",
        "crashes": str(trial["crashes"]),
        "CPU, outside": f"{trial['cpu']['busy']:.0%}, {trial['cpu']['outside']:.0%}",
    }


def race_row(ours: dict, peer: dict) -> dict[str, str]:
    """A peer may pass its own final loss before its end, and then that earlier time counts."""
    own_seconds = seconds_to_reach(ours, peer["loss"])
    peer_seconds = seconds_to_reach(peer, peer["loss"]) or peer["seconds"]
    return cell_of(ours) | {
        "peer, best first": peer["system"],
        "its final loss": f"{peer['loss']:.3f}",
        "it has it at": f"{peer_seconds:.0f} s",
        "we have it at": f"{own_seconds:.0f} s" if own_seconds else "never",
        "times sooner": f"{peer_seconds / own_seconds:.2f}" if own_seconds else "",
    }


def store_row(ours: dict) -> dict[str, str]:
    changes = [f"{key}={value} at {seconds:.0f} s" for seconds, key, value in ours["changes"]]
    return cell_of(ours) | {
        "first H": str(ours["inner_steps"]),
        "fragments": str(ours["fragments"]),
        "MB written": f"{ours['store_written_bytes'] / 1e6:.0f}",
        "MB at the end": f"{ours['store_final_bytes'] / 1e6:.0f}",
        "changes": ", ".join(changes),
    }


def link_row(trial: dict) -> dict[str, str]:
    """Means over the machines, and the share of a link's time that they take."""
    figures = trial["link"]
    row = cell_of(trial)
    for kind in ("up", "down", "coordinator"):
        mean_bytes = sum(figures[f"{kind}_bytes"].values()) / len(MACHINES)
        share = mean_bytes / (figures["bytes_per_second"] * trial["seconds"])
        row[kind] = f"{mean_bytes / 1e6:.1f} MB, {share:.0%}"
    row["repeated packets"] = str(figures["repeated_packets"])
    row["switch late, p99"] = f"{1000 * figures['late_seconds_p99']:.0f} ms"
    return row


def check_lines(check: dict) -> Iterator[str]:
    """For the result of `all_reduce.py`."""
    kilobits = 8 * check["link"]["bytes_per_second"] / 1000
    latency_steps = link.ring_latency_seconds() / STEP_SECONDS
    yield f"The slow link has {kilobits:.0f} kbit/s for {check['parameters']:,} parameters."
    for bits, steps in check["steps_by_bits"].items():
        yield (
            f"An all-reduce of {bits} bits takes {steps:.1f} steps; the arithmetic gives "
            f"{link.all_reduce_steps(int(bits)):.0f}, and {latency_steps:.1f} for a ring's latency."
        )
