"""A config that names a released codec gets what it got, also when a folder is continued."""

import pytest

from decodiloco.config import CodecsConfig, Config
from decodiloco.config.resolving import continued_config, folder_differences


def config(**codecs):
    tables = {"run": {"name": "r", "codecs": codecs}, "here": {"store": "memory://r"}}
    return Config.model_validate(tables)


@pytest.mark.parametrize(
    ("named", "expected"),
    [
        ({}, ("q4", "q4")),
        ({"delta": "q2"}, ("q2", "q2")),
        ({"fragment": "q2"}, ("q2", "q2")),
        ({"delta": "int4"}, ("int4", "fp32")),
        ({"fragment": "fp32"}, ("bf16", "fp32")),
        ({"delta": "bf16", "fragment": "q4"}, ("bf16", "q4")),
    ],
)
def test_the_codec_that_is_left_out_follows_the_named_one(named, expected):
    codecs = CodecsConfig(**named)

    assert (codecs.delta, codecs.fragment) == expected


def test_a_folder_keeps_its_named_codec_and_refuses_another():
    assert continued_config(config(delta="int8"), config()).run.codecs.delta == "int8"
    assert folder_differences(config(delta="int8"), config(delta="fp32")) == [
        "run.codecs.delta: 'int8' in the folder, 'fp32' requested"
    ]
    assert folder_differences(config(), config(delta="bf16")) == []  # an earlier release's default
