"""No command prints or stores a secret from its config, its arguments or its environment.

Every command here fails, because error messages are the likeliest leak. `test_auth_run` checks a
successful run. HOST is replaced with an address that refuses connections.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from decodiloco.config import Config, load_config
from decodiloco.connect.backends import check_backends
from decodiloco.operate.keys import KeyRequest, make_keys
from streams.address import parse_address

pytestmark = pytest.mark.long

MARKER = "7fzq"  # occurs in every secret, and nowhere else
USER, PASSWORD = f"user{MARKER}", f"pass{MARKER}"
NATS = f"nats://{USER}:{PASSWORD}@HOST"
S3 = f"s3://key{MARKER}:secret{MARKER}@bucket/prefix"
ENDPOINT = f"http://{USER}:{PASSWORD}@HOST"

CONFIGS = {
    "a server with a password": f'nats = "{NATS}"\nstore = "file:///dev/null/nowhere"',
    "a store with a secret": f'nats = "nats://HOST"\nstore = "{S3}"',
    "an endpoint with a password": (
        f'nats = "nats://HOST"\nstore = "s3://bucket/x"\nstore_endpoint = "{ENDPOINT}"'
    ),
    "an unclosed string": f'nats = "{NATS}\nstore = "file:///dev/null/nowhere"',
    "a password in a table": f'store = "file:///dev/null/nowhere"\n[here.nats]\nurl = "{NATS}"',
    "a list of addresses": f'store = "file:///dev/null/nowhere"\nnats = ["{NATS}"]',
    "an unknown store scheme": f'nats = "nats://HOST"\nstore = "{S3.replace("s3:", "s4:")}"',
    "an address with a slash too few": f'store = "f"\nnats = "{NATS.replace("//", "/")}"',
    "a password with a comma": f'store = "f"\nnats = "nats://{USER}:{PASSWORD},x@HOST"',
    "an unknown setting": f'nats = "nats://HOST"\nstore = "f"\npassword = "{NATS}"',
    "an unknown query": f'store = "file:///dev/null/nowhere"\nnats = "{NATS}?token=1"',
}
COMMANDS = {
    "decodiloco": (
        ("open", "--config"),
        ("syncer", "--id", "s", "--config"),
        ("learner", "--id", "a", "--config"),
        ("evaluator", "--id", "e", "--config"),
        ("doctor", "--json", "--config"),
        ("keys", "--s3-policies", "--out", "keys"),
        ("status",),
        ("close",),
        ("retain", "--keep-merges", "9"),
        ("exporter", "--listen", "127.0.0.1:0"),
        ("archive", "--once"),
        ("restore", "--config"),
    ),
    "replay": (
        ("record", "-o", "x.tape"),
        ("show",),
        ("state",),
        ("verify", "--json"),
        ("diff", "x"),
        ("follow", "--verify"),
    ),
}


class LeakProbe:
    """Runs commands in a folder, with secrets in the environment."""

    def __init__(self, monkeypatch, cli, folder: Path, address: str) -> None:
        self._cli, self.folder, self._address = cli, folder, address
        monkeypatch.chdir(folder)
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", f"ID{MARKER}")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", f"secret/{MARKER}")
        monkeypatch.setenv("AWS_SESSION_TOKEN", f"token{MARKER}")
        monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")

    def run(self, program: str, *arguments: str) -> str:
        """Returns all that was printed, logged and raised."""
        result = self._cli(program, *(text.replace("HOST", self._address) for text in arguments))
        return "\n".join([*result.lines, result.stderr, self._cli.last_traceback])

    def files(self) -> Iterator[tuple[Path, bytes]]:
        """All files in the folder, except those that are meant to contain secrets."""
        for path in self.folder.rglob("*"):
            if path.is_file() and path.name != "run.toml" and path.suffix != ".nk":
                yield path, path.read_bytes()

    def config(self, here: str) -> str:
        path = self.folder / "run.toml"
        path.write_text(f'[run]\nname = "trial"\n[here]\n{here}\n'.replace("HOST", self._address))
        return str(path)


@pytest.fixture
def shell(cli, dead_address, monkeypatch, capfd, tmp_path):
    return LeakProbe(monkeypatch, cli, tmp_path, dead_address)


def assert_no_leak(shell: LeakProbe, output: str, arguments: object) -> None:
    assert MARKER.lower() not in output.lower(), f"{arguments} leaked: {output}"
    for path, content in shell.files():
        assert MARKER.encode() not in content, f"{arguments} left it in {path}"


@pytest.mark.parametrize("case", CONFIGS)
def test_no_command_leaks_a_secret_from_its_config(shell, case):
    config = shell.config(CONFIGS[case])

    for program, commands in COMMANDS.items():
        for arguments in commands:
            command = (*arguments, config)
            output = shell.run(program, *command)
            assert output, command
            assert_no_leak(shell, output, command)


ADDRESSES = (
    f"{NATS}/trial",
    NATS,
    f"{NATS}/trial?key=none.nk",
    f"{NATS}/trial?token=x",
    NATS.replace("nats:", "http:") + "/trial",
    NATS.replace("//", "/") + "/trial",
    f"nats://{USER}:{PASSWORD},x@HOST/trial",
)


@pytest.mark.parametrize("url", ADDRESSES)
def test_no_command_leaks_a_secret_from_an_address(shell, url):
    for program, arguments in (
        ("decodiloco", ("status", url)),
        ("decodiloco", ("close", url)),
        ("decodiloco", ("retain", url, "--keep-merges", "9")),
        ("decodiloco", ("exporter", url, "--listen", "127.0.0.1:0")),
        ("decodiloco", ("archive", url, "--once")),
        ("replay", ("follow", url)),
        ("replay", ("record", url, "-o", "x.tape")),
        ("replay", ("verify", url, "--store", S3)),
        ("replay", ("state", url, "--store-endpoint", ENDPOINT)),
    ):
        assert_no_leak(shell, shell.run(program, *arguments), arguments)


@pytest.mark.parametrize(
    "setting",
    [f"here.nats={NATS}", f"here.store={S3}", f"here.nats={NATS}/x", f"here.store={NATS}", NATS],
)
def test_no_command_leaks_a_secret_from_a_set_option(shell, setting):
    config = shell.config('store = "file:///dev/null/nowhere"\nnats = "nats://HOST"')
    for arguments in (("open",), ("learner", "--id", "a"), ("doctor",)):
        command = (*arguments, "--config", config, "--set", setting)
        assert_no_leak(shell, shell.run("decodiloco", *command), command)


@pytest.mark.parametrize("damage", ["a character", "a line", "its role", "open to all"])
def test_no_command_leaks_the_seed_of_a_key(shell, damage):
    config = load_config(shell.config('store = "file:///dev/null/nowhere"\nnats = "nats://HOST"'))
    make_keys(config, shell.folder / "keys", [KeyRequest("learner", "a")])
    path = shell.folder / "keys" / "learner-a.nk"
    lines = path.read_text().splitlines()
    seed = lines[-1]
    match damage:
        case "a character":
            lines[-1] = seed[:20] + ("A" if seed[20] != "A" else "B") + seed[21:]
        case "a line":
            lines[-1] = f"{seed[:30]}\n{seed[30:]}"
        case "its role":
            lines = [line.replace("role: learner", f"role: {seed}") for line in lines]
        case _:
            path.chmod(0o644)
    path.write_text("\n".join(lines) + "\n")
    for role in ("learner", "syncer"):
        command = (role, "--id", "a", "--config", str(shell.folder / "run.toml"),
                 "--set", f"here.nats_key={path}")  # fmt: skip
        output = shell.run("decodiloco", *command)
        assert output and seed[5:25] not in output and seed[35:] not in output, output


def test_reprs_contain_no_secret(shell):
    config: Config = load_config(
        shell.config(f'nats = "{NATS}"\nstore = "file:///dev/null/nowhere"')
    )
    shown = [repr(config), str(config), repr(config.here), repr(parse_address(NATS))]
    with pytest.raises(Exception) as caught:
        check_backends(load_config(shell.config(f'store = "{S3}"\nnats = "{NATS}?key=none.nk"')))
    shown += [repr(caught.value), *map(repr, caught.value.args)]
    assert not [text for text in shown if MARKER in text]
