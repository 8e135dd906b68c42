"""`decodiloco keys`: key files, roster, S3 policies and invalid input."""

import asyncio
import json
import stat
from pathlib import Path

import pytest
from typer.testing import CliRunner

from decodiloco.cli import app
from decodiloco.config import Config, parse_config
from decodiloco.connect.backends import check_backends, check_key
from decodiloco.errors import ConfigInvalid
from decodiloco.operate.keys import (
    ACCOUNTS_FILE,
    ROSTER_FILE,
    KeyRequest,
    apply_keys,
    make_keys,
    read_roster,
    store_policies,
)
from streams.access.key_file import read_key
from streams.errors import BadName, PermissionDenied, UsageError

FIRST = ["operator.nk", "syncer-s1.nk", "syncer-s2.nk", "evaluator.nk", "viewer.nk"]


def config_of(store: str = "file:///nowhere", **here: object) -> Config:
    run = {"name": "r1", "regions": ["home", "east"]}
    return parse_config({"run": run, "here": {"store": store, **here}})


def learners(*texts: str) -> list[KeyRequest]:
    return [KeyRequest("learner", text) for text in texts]


def files_in(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()} if folder.exists() else {}


def test_keys_are_unique_and_private(tmp_path):
    folder = tmp_path / "keys"
    made = make_keys(config_of(), folder, learners("a", "b@east"))
    assert [Path(path).name for path in made] == [*FIRST, "learner-a.nk", "learner-b.nk"]
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700
    for path in made:
        assert stat.S_IMODE(Path(path).stat().st_mode) == 0o600
    keys = [read_key(path) for path in made]
    assert len({key.seed for key in keys}) == len({key.public for key in keys}) == len(keys)
    assert keys[-2].identity.regions == ("home",) and keys[-1].identity.regions == ("east",)
    for key in keys:
        assert key.seed not in repr(key) and key.seed not in str(key)
        for public in (ROSTER_FILE, ACCOUNTS_FILE):
            assert key.seed not in (folder / public).read_text()
            assert key.public in (folder / public).read_text()
    assert read_roster(folder, "r1") == {key.public: key.identity for key in keys}


def test_a_merger_key_is_valid_only_for_its_role(tmp_path):
    config, keys = tmp_path / "run.toml", tmp_path / "keys"
    config.write_text('[run]\nname = "r1"\n[here]\nstore = "file:///nowhere"\n')
    arguments = ["keys", str(config), "--out", str(keys), "--merger", "m1", "--merger", "m2"]
    assert CliRunner().invoke(app, arguments).exit_code == 0
    for id_ in ("m1", "m2"):
        here = {"nats_key": str(keys / f"merger-{id_}.nk")}
        check_key(config_of(**here), "merger", id_)
        with pytest.raises(PermissionDenied, match="syncer s1 of run r1 may not use the key"):
            check_key(config_of(**here), "syncer", "s1")
    with pytest.raises(UsageError, match="only a learner has a region"):
        make_keys(config_of(), keys, [KeyRequest("merger", "m3@home")])


def test_a_second_call_keeps_existing_keys(tmp_path):
    make_keys(config_of(), tmp_path, learners("a"))
    before = files_in(tmp_path)
    made = make_keys(config_of(), tmp_path, learners("c"))
    assert [Path(path).name for path in made] == ["learner-c.nk"]
    after = files_in(tmp_path)
    changed = {name for name in after if after[name] != before.get(name)}
    assert changed == {"learner-c.nk", ROSTER_FILE, ACCOUNTS_FILE}


@pytest.mark.parametrize(
    ("text", "error", "why"),
    [
        ("a", UsageError, "never overwritten"),
        ("new", UsageError, "never overwritten"),
        ("evaluator", UsageError, "under one id"),
        ("d@west", UsageError, "no region 'west'; it has home, east"),
        ("../d", BadName, "use 1 to 48"),
        ("*", BadName, "use 1 to 48"),
        ("", BadName, "use 1 to 48"),
    ],
)
def test_a_refused_request_writes_nothing(tmp_path, text, error, why):
    make_keys(config_of(), tmp_path, learners("a"))
    (tmp_path / "learner-new.nk").write_text("somebody's")
    before = files_in(tmp_path)
    with pytest.raises(error, match=why):
        make_keys(config_of(), tmp_path, learners("good", text))
    with pytest.raises(UsageError, match="only a learner has a region"):
        make_keys(config_of(), tmp_path, [KeyRequest("syncer", "s3@home")])
    assert files_in(tmp_path) == before


def test_a_foreign_or_corrupt_roster_is_refused(tmp_path):
    make_keys(config_of(), tmp_path, ())
    with pytest.raises(UsageError, match="the keys of run r1, not of other"):
        read_roster(tmp_path, "other")
    for broken in ("{", "[]", '{"run": "r1", "keys": [{}]}', '{"run": "r1", "keys": 3}'):
        (tmp_path / ROSTER_FILE).write_text(broken)
        with pytest.raises(UsageError, match="is not a valid roster of keys"):
            read_roster(tmp_path, "r1")


def test_an_invalid_or_group_readable_key_is_refused(tmp_path):
    make_keys(config_of(), tmp_path, learners("a"))
    path = tmp_path / "learner-a.nk"
    text, seed = path.read_text(), read_key(str(path)).seed
    broken = seed[:20] + ("A" if seed[20] != "A" else "B") + seed[21:]
    faults = {
        text.replace(seed, ""): "is not a key",
        text.replace("# role", "# rule"): "is not a key",
        text.replace(seed, broken): "holds a broken key",
        text.replace("role: learner", "role: king"): "its run, role, id or regions",
        "": "is not a key",
    }
    for fault, why in faults.items():
        path.write_text(fault)
        with pytest.raises(UsageError, match=why) as caught:
            check_backends(config_of(nats_key=str(path)))
        assert seed[:20] not in str(caught.value)
    path.write_bytes(b"\xff\xfe")
    with pytest.raises(UsageError, match="is not a key"):
        read_key(str(path))
    path.write_text(text)
    path.chmod(0o640)
    with pytest.raises(UsageError, match="chmod 600"):
        check_backends(config_of(nats_key=str(path)))
    with pytest.raises(UsageError, match="No such file"):
        read_key(str(tmp_path / "nowhere.nk"))


def test_a_key_in_the_address_is_checked_like_a_configured_one(tmp_path):
    make_keys(config_of(), tmp_path, learners("a"))
    for here in (
        {"nats_key": str(tmp_path / "learner-a.nk")},
        {"nats": f"nats://h:1?key={tmp_path / 'learner-a.nk'}"},
        {"nats": f"nats://h:1?key={tmp_path / 'learner-a.nk'}", "nats_key": "nowhere.nk"},
    ):
        check_key(config_of(**here), "learner", "a")
        with pytest.raises(PermissionDenied, match="learner b of run r1 may not use the key"):
            check_key(config_of(**here), "learner", "b")
    check_key(config_of(), "learner", "b")
    check_key(config_of(nats_key=str(tmp_path / "operator.nk")), "learner", "b")


def test_an_empty_or_unusable_key_folder_is_reported(tmp_path):
    with pytest.raises(UsageError, match="holds no keys yet: make them"):
        store_policies(config_of(store="s3://bucket"), tmp_path)
    with pytest.raises(UsageError, match="holds no keys yet: make them"):
        asyncio.run(apply_keys(config_of(), tmp_path))
    (tmp_path / "link").symlink_to(tmp_path / "nowhere")
    with pytest.raises(UsageError, match="choose another one with --out"):
        make_keys(config_of(), tmp_path / "link", ())
    assert not (tmp_path / "nowhere").exists()


def test_store_policies_follow_the_prefixes_of_the_keys(tmp_path):
    config = config_of(store="s3://bucket/some/folder")
    make_keys(config, tmp_path, [*learners("a"), KeyRequest("merger", "m1")])
    policies = json.loads(json.dumps(store_policies(config, tmp_path)))
    root = "arn:aws:s3:::bucket/some/folder/r1"
    who = [Path(name).stem for name in FIRST]
    assert sorted(policies) == sorted([*who, "learner-a", "merger-m1", "bucket"])

    def may(name: str, action: str) -> list[str]:
        return [
            resource
            for statement in policies[name]["Statement"]
            if f"s3:{action}" in statement["Action"]
            for resource in statement["Resource"]
        ]

    own = [f"{root}/{kind}/a/*" for kind in ("delta", "checkpoint", "buffers", "doctor")]
    assert may("learner-a", "PutObject") == own
    assert f"{root}/checkpoint/*" in may("learner-a", "GetObject")
    assert f"{root}/delta/*" not in may("learner-a", "GetObject")
    assert {f"{root}/model/*", f"{root}/tokens/*"} < set(may("learner-a", "GetObject"))
    assert f"{root}/model/*" in may("evaluator", "GetObject")
    assert may("viewer", "GetObject") == [f"{root}/*"]
    assert may("viewer", "PutObject") == may("evaluator", "PutObject") == []
    assert f"{root}/delta/*" not in may("syncer-s1", "PutObject")
    made = [f"{root}/{kind}/*" for kind in ("global", "outer", "report")]
    assert may("merger-m1", "PutObject") == made
    assert may("merger-m1", "GetObject") == [f"{root}/delta/*", *made]
    assert may("merger-m1", "DeleteObject") == []
    deleters = ["operator", "syncer-s1", "syncer-s2"]
    assert [name for name in who if may(name, "DeleteObject")] == deleters
    deletable = ("delta", "global", "outer", "report", "checkpoint", "buffers", "snapshot")
    assert may("syncer-s1", "DeleteObject") == [f"{root}/{kind}/*" for kind in deletable]
    with pytest.raises(ConfigInvalid, match="is not on S3"):
        store_policies(config_of(), tmp_path)
    with pytest.raises(ConfigInvalid, match="is not a bucket name"):
        store_policies(config_of(store="s3://No_Bucket"), tmp_path)
    bare = store_policies(config_of(store="s3://bucket"), tmp_path)
    assert bare["bucket"]["Statement"][0]["Resource"] == "arn:aws:s3:::bucket/*"
    assert bare["viewer"]["Statement"][1]["Resource"] == ["arn:aws:s3:::bucket/r1/*"]


def test_the_endpoint_has_key_and_ca_and_passwords_stay_hidden():
    config = config_of(nats="nats://u:s3cret@h:1", nats_key="k.nk", nats_ca="ca.pem")
    assert config.here.nats_endpoint == "nats://u:s3cret@h:1?key=k.nk&ca=ca.pem"
    assert "s3cret" not in repr(config)
    with pytest.raises(ConfigInvalid) as caught:
        config_of(nats=["nats://u:s3cret@h"])
    assert "s3cret" not in str(caught.value)
