"""Filters a list of tape records by event class."""

from __future__ import annotations


def select_records(tape, kind: type) -> list:
    return [record for record in tape if isinstance(record.event, kind)]


def select_events(tape, kind: type) -> list:
    return [record.event for record in select_records(tape, kind)]
