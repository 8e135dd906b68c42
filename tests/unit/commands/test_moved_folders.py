"""The run.toml of a moved or copied run folder describes the folder that it is in."""

import re
import shutil

import pytest

from decodiloco.config import load_config
from decodiloco.launch.folder import write_config

NATS = "nats://127.0.0.1:5555"


@pytest.fixture(params=["today", "0.5"])
def original(tmp_path, request):
    folder = tmp_path / "größer 100%"
    for name in ("store", "disk", "nats"):
        (folder / name).mkdir(parents=True)
    write_config(folder, {"run": {"name": "trial"}, "here": paths_in(folder, NATS)})
    if request.param == "0.5":
        path = folder / "run.toml"
        path.write_text(re.sub("# Written in.*\n", "", path.read_text()))
    return folder


def paths_in(folder, nats):
    return {
        "nats": nats,
        "store": (folder / "store").as_uri(),
        "disk": str(folder / "disk"),
        "nats_key": str(folder / "access/operator.nk"),
    }


def here_of(folder):
    return load_config(folder / "run.toml").here.model_dump(exclude_unset=True)


def test_a_moved_folder_keeps_its_port(original, tmp_path):
    moved = original.rename(tmp_path / "moved")

    assert here_of(moved) == paths_in(moved, NATS)


def test_a_copy_does_not_reach_the_server_of_the_original(original, tmp_path):
    copy = shutil.copytree(original, tmp_path / "copy")

    assert here_of(copy) == paths_in(copy, "nats://127.0.0.1:0")


def test_a_link_and_a_copy_of_the_file_alone_still_describe_the_original(original, tmp_path):
    (tmp_path / "link").symlink_to(original)
    shutil.copy(original / "run.toml", tmp_path)

    assert here_of(tmp_path / "link") == here_of(tmp_path) == paths_in(original, NATS)


def test_a_store_that_the_user_has_put_elsewhere_stays_there(original):
    path, elsewhere = original / "run.toml", "file:///mnt/large/store"
    path.write_text(path.read_text().replace((original / "store").as_uri(), elsewhere))

    assert here_of(original) == {**paths_in(original, NATS), "store": elsewhere}
