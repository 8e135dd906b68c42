"""The config: defaults, digest, overrides, and an error message for each invalid setting."""

import re
from pathlib import Path
from typing import Any

import pytest

from decodiloco.config import CodecsConfig, Config, load_config, parse_config
from decodiloco.config.validation_messages import key_paths, takes_text
from decodiloco.errors import ConfigInvalid

RUN: dict[str, Any] = {"name": "trial"}
HERE: dict[str, Any] = {"store": "memory://trial"}


def config(run: dict[str, Any] | None = None, here: dict[str, Any] | None = None) -> Config:
    return parse_config({"run": {**RUN, **(run or {})}, "here": {**HERE, **(here or {})}})


def error_of(run: dict[str, Any] | None = None, here: dict[str, Any] | None = None) -> str:
    with pytest.raises(ConfigInvalid) as raised:
        config(run, here)
    return str(raised.value)


def test_defaults_are_stable():
    run = config().run
    assert (run.fragments, run.inner_steps, run.quorum, run.learners_min) == (24, 24, 1, 1)
    assert (run.window.gamma, run.window.overlap, run.window.pace_quantile) == (0.8, "auto", 0.5)
    assert (run.outer.lr, run.outer.momentum, run.merge.norm_clip) == ("auto", "auto", 2.0)
    assert (run.adoption.alpha, run.merge.staleness_versions_max) == (0.0, 1)
    assert run.adoption.carry is True
    assert (run.codecs.delta, run.codecs.fragment) == ("q4", "q4")
    assert run.codecs.feeds_back
    times = run.times
    assert (times.takeover_seconds, times.heartbeat_seconds, times.lost_seconds) == (2, 0.5, 10)
    assert (times.orphan_seconds_max, times.fetch_seconds_max) == (600, 30)


def test_intervals_default_to_h_and_p():
    run = config({"fragments": 6, "inner_steps": 12}).run
    assert run.checkpoint_steps == 12
    assert run.snapshot_every_merges == run.evaluate_every_merges == 6
    training = {"checkpoint_steps": 7, "evaluate_merges": 3}
    run = config({"snapshot_merges": 5, "training": training}).run
    assert (run.checkpoint_steps, run.snapshot_every_merges, run.evaluate_every_merges) == (7, 5, 3)


def test_the_digest_covers_the_run_table_only():
    loaded = config().run
    assert config(here={"store": "file:///elsewhere", "threads": 2}).run.digest == loaded.digest
    assert config({"outer": {"lr": "auto"}}).run.digest == loaded.digest
    assert config({"outer": {"lr": 0.6}}).run.digest != loaded.digest
    assert config({"merge": {"norm_clip": "none"}}).run.digest != loaded.digest


@pytest.mark.parametrize(
    ("run", "message"),
    [
        ({"fragmets": 3}, "config: run.fragmets: no such setting; did you mean run.fragments?"),
        ({"outer": {"momentun": 0.5}}, "momentun: no such setting; did you mean run.outer.momen"),
        (
            {"outer": {"zzz": 1}},
            "run.outer.zzz: no such setting; known are lr, method, momentum, options",
        ),
        ({"quorum": 0}, "run.quorum: 0 should be greater than or equal to 1"),
        ({"name": "No Good"}, "run.name: 'No Good': use 1 to 48 of a-z"),
        ({"outer": {"lr": float("inf")}}, "run.outer.lr"),
        ({"model": {"width": 100, "heads": 3}}, r"heads \(3\) must divide width \(100\)"),
        (
            {"times": {"takeover_seconds": 0.6}},
            "takeover_seconds must be at least 2 x heartbeat_seconds: 0.6 s is less than 1 s",
        ),
        ({"times": {"lost_seconds": 1.5}}, "lost_seconds must be at least takeover_seconds"),
        ({"times": {"orphan_seconds_max": 9}}, "orphan_seconds_max must be at least lost_seconds"),
        ({"window": {"overlap": "most"}}, "run.window.overlap"),
    ],
)
def test_an_invalid_setting_is_named(run, message):
    with pytest.raises(ConfigInvalid, match=message):
        config(run)


def test_each_invalid_setting_has_its_own_line():
    lines = error_of({"quorum": 0, "fragmets": 3}).splitlines()
    assert len(lines) == 2
    assert all(line.startswith("config: run.") for line in lines)


def test_an_unknown_region_is_refused():
    message = "config: here.region 'mars' is not in run.regions (home)"
    assert error_of(here={"region": "mars"}) == message


def write(folder: Path, text: str) -> Path:
    path = folder / "run.toml"
    path.write_text(text, encoding="utf-8")
    return path


GOOD = '[run]\nname = "trial"\n[here]\nstore = "memory://trial"\n'


def test_overrides_change_settings_of_the_file(tmp_path):
    settings = ["outer.lr=0.4", "run.quorum=2", "here.id=a", "end.steps=9", "name=other"]
    loaded = load_config(write(tmp_path, GOOD), settings)
    assert (loaded.run.outer.lr, loaded.run.quorum, loaded.here.id) == (0.4, 2, "a")
    assert (loaded.run.end.steps, loaded.run.name) == (9, "other")


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("outer.lr", "write it as key=value"),
        ("=1", "write it as key=value"),
        ("name.first=a", "name is a value, not a table"),
        (
            "outer.rate=1",
            "run.outer.rate: no such setting; known are lr, method, momentum, options",
        ),
        ("nowhere.to=1", "run.nowhere: no such setting"),
    ],
)
def test_an_invalid_override_is_named(tmp_path, setting, message):
    with pytest.raises(ConfigInvalid, match=message):
        load_config(write(tmp_path, GOOD), [setting])


def test_a_missing_or_invalid_file_is_named(tmp_path):
    with pytest.raises(ConfigInvalid, match=r"config .*none\.toml: No such file"):
        load_config(tmp_path / "none.toml")
    with pytest.raises(ConfigInvalid, match="not TOML"):
        load_config(write(tmp_path, "[run"))


def test_a_config_is_frozen():
    with pytest.raises(ValueError, match="frozen"):
        config().run.quorum = 2


def test_carry_and_alpha_exclude_each_other():
    message = "run.adoption: carry = true and alpha = 0.5 exclude each other"
    with pytest.raises(ConfigInvalid, match=re.escape(message)):
        config({"adoption": {"carry": True, "alpha": 0.5}})


def test_error_feedback_defaults_to_int4_and_is_refused_for_fp32():
    assert CodecsConfig(delta="int4").feeds_back
    assert not CodecsConfig(delta="int4", feedback=False).feeds_back
    assert not CodecsConfig(delta="int8").feeds_back
    assert CodecsConfig(delta="bf16", feedback=True).feeds_back
    with pytest.raises(ValueError, match="fp32 has no coding error"):
        CodecsConfig(delta="fp32", feedback=True)


def test_config_classes_keep_their_released_names():
    from decodiloco.config import Here, Run, Times

    assert [c.__name__ for c in (Here, Run, Times)] == ["HereConfig", "RunConfig", "TimesConfig"]


@pytest.mark.parametrize("mark", ["", "\ufeff"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_a_file_that_windows_saved_is_read(tmp_path, mark, encoding):
    path = tmp_path / "run.toml"
    path.write_bytes(f"{mark}# größer\n{GOOD}".replace("\n", "\r\n").encode(encoding))
    assert load_config(path) == config()


@pytest.mark.parametrize(
    ("payload", "message"),
    [
        ("[run]\n# größer".encode("cp1252"), r"line 2: .*save it as UTF-8"),
        ("[run]\r\nname\xa0= 1".encode(), r"line 2.*NO-BREAK SPACE \(U\+00A0\)"),
        ("name = \u201ca\u201d".encode(), "LEFT DOUBLE QUOTATION MARK"),
        (b"```toml\n[run]", "delete the backticks"),
        (b"[run]\rname = 1\r", "lines must end with LF"),
    ],
)
def test_a_character_that_toml_forbids_is_named(tmp_path, payload, message):
    (tmp_path / "run.toml").write_bytes(payload)
    with pytest.raises(ConfigInvalid, match=message):
        load_config(tmp_path / "run.toml")


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("[run]\nsteps = 200", "run.end.merges"),
        ("[outer]\nmomentum = 0.5", "[run.outer]"),
        ("[Run]\nquorum = 1", "[run]"),
        ("[run.here]\nthreads = 1", "[here]"),
        ("quorum = 1", "run.quorum"),
        ("[run]\nlr = 0.1", "run.outer.lr or run.training.lr"),
        ("[run]\nouter-lr = 0.1", "run.outer.lr"),
        ("[run.outer]\nLR = 0.1", "run.outer.lr"),
        ("[run.times]\nlost = 9", "run.times.lost_seconds"),
        ("[run.end]\nstore = 'a'", "here.store"),
    ],
)
def test_a_misplaced_key_is_found_in_any_table(tmp_path, text, meant):
    with pytest.raises(ConfigInvalid, match=re.escape(f"did you mean {meant}?")):
        load_config(write(tmp_path, text))


@pytest.mark.parametrize("name", ["2024", "007", "1e3", "0x10", "inf", "nan", "true", "2026-01-02"])
def test_an_override_keeps_a_name_that_looks_like_a_number(tmp_path, name):
    settings = [f"name={name}", f"here.id={name}", f"training.data={name}"]
    loaded = load_config(write(tmp_path, GOOD), settings)
    assert (loaded.run.name, loaded.here.id, loaded.run.training.data) == (name,) * 3


def test_a_value_of_the_wrong_type_is_refused_with_its_right_spelling():
    assert error_of({"name": 2024}).endswith("2024 should be a valid string; put it in quotes")
    assert error_of({"quorum": "2"}).endswith("leave out the quotes")
    assert error_of({"end": {"tokens": 1e9}}).endswith("write 1_000_000_000")
    assert error_of({"model": {"seed": 2**64}}).endswith(f"between 0 and {2**64 - 1}")


@pytest.mark.parametrize("value", ["inf", "-inf", "nan", "1" + "0" * 400], ids=lambda v: v[:4])
def test_no_setting_takes_a_number_that_is_not_finite(tmp_path, value):
    path = write(tmp_path, GOOD)
    for keys, _ in key_paths(Config):
        if not takes_text(Config, keys):
            with pytest.raises(ConfigInvalid, match=re.escape(".".join(keys))):
                load_config(path, [f"{'.'.join(keys)}={value}"])


def test_a_pair_with_one_value_is_refused_by_name(tmp_path):
    (path := tmp_path / "run.toml").write_text('[run]\nname = "r"\ntraining.betas = [0.9]\n')

    with pytest.raises(ConfigInvalid, match=r"training\.betas: .* has too few values"):
        load_config(path)
