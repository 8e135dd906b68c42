"""`make compose`: starts a new run in the Compose cluster and shows its output until it ends.

Settings come from the environment and are kept in .env, so that later `docker compose` commands
describe the same cluster. It needs only the standard library, since a fresh clone has no venv.
"""

from __future__ import annotations

import os
import re
import secrets
import shlex
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from subprocess import DEVNULL, PIPE
from typing import NoReturn

DEPLOY = Path(__file__).resolve().parent
COMPOSE = shlex.split(os.environ.get("COMPOSE") or "docker compose")
EXAMPLE = {"PROJECT": "../examples/scripts", "COMMAND": "python train.py", "LEARNERS": "2"}
LEARNERS = [f"learner-{id_}" for id_ in "abcdefgh"]
EXIT_CODE_FILE = "/tmp/exit-code"  # in a container; compose-role writes it
DASHBOARD_SECONDS_MAX = 300
POLL_SECONDS = 2


def main() -> None:
    changes = take_given_settings()
    kept = read_env()
    defaults = {name: value for name, value in EXAMPLE.items() if name not in kept}
    settings = {**defaults, **kept, **changes}
    project = (DEPLOY / settings["PROJECT"]).resolve()
    check_settings(settings, project)
    write_secrets()
    refuse_during_training()
    copy_requirements(project, settings.get("REQUIREMENTS", ""))
    run_file = write_run_file()
    write_env({**defaults, **owner_of(project), **changes, "RUN_FILE": f"./runs/{run_file.name}"})

    learners = LEARNERS[: int(settings["LEARNERS"])]
    command = settings["COMMAND"] or "the built-in trainer"
    say(f"Run {run_file.stem}: {command} in {project}, with LEARNERS={len(learners)}")
    start(run_file, learners if settings["COMMAND"] else [*learners, "evaluator"])
    address = dashboard_address()
    say(f"Dashboard: {address}\nCtrl-C ends only this output; the run continues.")
    report(follow(learners))
    if settings["COMMAND"]:
        say(f"The script's files are in {project}")
    say(f"Dashboard: {address}\n`docker compose down` in deploy/ stops the cluster.")


def take_given_settings() -> dict[str, str]:
    """Removes them from the environment, which Compose would prefer to .env."""
    names = re.findall(r"^(?:# )?([A-Z_]+)=", read(DEPLOY / ".env.example"), re.MULTILINE)
    # pip's variables belong to the shell, and may hold a password.
    ours = [name for name in names if not name.startswith("PIP_")]
    given = {name: os.environ.pop(name) for name in ours if name in os.environ}
    for name in given.keys() & {"PROJECT", "DATA_DIR"}:
        given[name] = str(Path(given[name]).expanduser().resolve())
    return given


def check_settings(settings: dict[str, str], project: Path) -> None:
    if not project.is_dir():
        fail(f"PROJECT is {project}, which is not a folder")
    if not re.fullmatch("[1-8]", settings["LEARNERS"]):
        fail(f"LEARNERS must be 1 to 8, not {settings['LEARNERS']!r}")
    if not shutil.which(COMPOSE[0]) or ask("version").returncode:
        fail(f"`{shlex.join(COMPOSE)}` is not installed; for podman, add COMPOSE=podman-compose")
    # Without the plugin, Compose takes Docker's old builder, which rejects `RUN --mount`.
    if COMPOSE == ["docker", "compose"] and not has_buildx():
        fail("the image needs Docker's buildx plugin; install the package docker-buildx(-plugin)")


def has_buildx() -> bool:
    command = ["docker", "buildx", "version"]
    return subprocess.run(command, stdin=DEVNULL, capture_output=True, check=False).returncode == 0


def read_env() -> dict[str, str]:
    values = {}
    for name, text in re.findall(r"^([A-Z_]+)=(.*)$", read(DEPLOY / ".env"), re.MULTILINE):
        if quoted := re.fullmatch(r"""(['"])(.*)\1\s*(#.*)?""", text):
            values[name] = quoted[2].replace(f"\\{quoted[1]}", quoted[1])
        else:
            values[name] = text.partition(" #")[0].strip()
    return values


def write_env(changes: dict[str, str]) -> None:
    """All other lines stay as they are."""
    path = DEPLOY / ".env"
    lines = [line for line in read(path).splitlines() if line.partition("=")[0] not in changes]
    for name, value in changes.items():
        escaped = value.replace("'", "\\'").replace("\n", " ")
        lines.append(f"{name}='{escaped}'")
    path.write_text("\n".join(lines) + "\n", encoding="utf-8")


def write_secrets() -> None:
    path = DEPLOY / "store.env"
    if path.exists():
        return
    example = read(DEPLOY / "store.env.example")
    filled = re.sub(r"(?m)^AWS_\w+=$", lambda key: key[0] + secrets.token_hex(16), example)
    path.touch(mode=0o600)
    path.write_text(filled, encoding="utf-8")


def owner_of(project: Path) -> dict[str, str]:
    """The caller, or under sudo the owner of the folder."""
    if os.getuid():
        return {"USER_ID": str(os.getuid()), "GROUP_ID": str(os.getgid())}
    status = project.stat()
    return {"USER_ID": str(status.st_uid), "GROUP_ID": str(status.st_gid)}


def refuse_during_training() -> None:
    for learner in sorted(set(re.findall(r"learner-[a-h]", ask("ps").stdout))):
        if ask("exec", "-T", learner, "test", "!", "-e", EXIT_CODE_FILE).returncode == 0:
            fail(
                f"{learner} is still training. In deploy/, `docker compose logs -f` shows its run, "
                "and `docker compose down` makes way for a new one"
            )


def copy_requirements(project: Path, name: str) -> None:
    """The build can read only files of this repository."""
    copy = DEPLOY / ".requirements.txt"
    source = project / Path(name).expanduser()
    if not name:
        copy.unlink(missing_ok=True)
    elif source.is_file():
        shutil.copyfile(source, copy)
    else:
        fail(f"REQUIREMENTS is {source}, which is not a file; for none, add REQUIREMENTS=")


def write_run_file() -> Path:
    """run.toml with a new name. Compose notices a new path, but not a change within a file."""
    text = read(DEPLOY / "run.toml")
    found = re.search(r"""^\s*name\s*=\s*["']([\w-]+)""", text, re.MULTILINE)
    if not found:
        fail('deploy/run.toml needs a line such as name = "compose" under [run]')
    suffix = time.strftime("-%y%m%d-%H%M%S")
    path = DEPLOY / "runs" / f"{found[1]}{suffix}.toml"
    path.parent.mkdir(exist_ok=True)
    path.write_text(text[: found.end()] + suffix + text[found.end() :], encoding="utf-8")
    path.chmod(0o644)  # under sudo, the containers run as another user
    return path


def start(run_file: Path, trainers: list[str]) -> None:
    servers = ["nats-1", "nats-2", "nats-3"]
    if re.search(r"^[^#\n]*//object-store:", read(run_file), re.MULTILINE):
        servers.append("object-store")
    compose("build")
    ask("stop")  # the previous run may have had more learners
    compose("up", "-d", *servers)
    create_run()
    compose("up", "-d", "--no-deps", "syncer-1", "syncer-2", "archive", "page", *trainers)


def create_run() -> None:
    """It goes by the output, since podman 4.3 gives Compose exit code 0 for every `run --rm`."""
    command = [*COMPOSE, "run", "--rm", "-T", "open"]
    is_ready = False
    with subprocess.Popen(command, cwd=DEPLOY, stdin=DEVNULL, stdout=PIPE) as opener:
        for line in opener.stdout or ():
            say(line.decode(errors="replace").rstrip())
            is_ready = is_ready or b"learners may join" in line
    if not is_ready:
        fail("the run was not created; see the output above", opener.returncode or 3)


def dashboard_address() -> str:
    deadline = time.monotonic() + DASHBOARD_SECONDS_MAX
    while time.monotonic() < deadline:
        log = ask("logs", "page")
        if addresses := re.findall(r"http://localhost:\S+", log.stdout + log.stderr):
            return str(addresses[-1])
        time.sleep(POLL_SECONDS)
    return "not started; see `docker compose logs page`"


def follow(learners: list[str]) -> dict[str, str]:
    """Shows the learners' output until none trains. Returns their exit codes."""
    command = [*COMPOSE, "logs", "-f", *learners]
    with subprocess.Popen(command, cwd=DEPLOY, start_new_session=True) as logs:
        try:
            earlier = None
            # A learner that was stopped may have returned while we waited for another.
            while (codes := {name: wait_for(name) for name in learners}) != earlier:
                earlier = codes
                time.sleep(POLL_SECONDS)
            return codes
        finally:
            if logs.poll() is None:
                os.killpg(logs.pid, signal.SIGTERM)  # the client has processes of its own


def wait_for(learner: str) -> str:
    """Its exit code, or an empty string if its container is stopped."""
    script = f"until [ -s {EXIT_CODE_FILE} ]; do sleep 1; done; cat {EXIT_CODE_FILE}"
    done = ask("exec", "-T", learner, "sh", "-c", script)
    return "" if done.returncode else done.stdout.strip()


def report(codes: dict[str, str]) -> None:
    for learner, code in codes.items():
        if not code:
            say(f"{learner} was stopped; `docker compose start {learner}` continues")
        elif code != "0":
            say(f"{learner} failed with exit code {code}; see `docker compose logs {learner}`")
    if set(codes.values()) - {""} != {"0"}:
        fail("the training did not finish on all learners", code=3)


def compose(*args: str) -> None:
    done = subprocess.run([*COMPOSE, *args], cwd=DEPLOY, stdin=DEVNULL, check=False)
    if done.returncode:
        fail(f"`{shlex.join(done.args)}` failed; see its output above", done.returncode)


def ask(*args: str) -> subprocess.CompletedProcess[str]:
    command = [*COMPOSE, *args]
    return subprocess.run(
        command, cwd=DEPLOY, stdin=DEVNULL, capture_output=True, text=True, check=False
    )


def read(path: Path) -> str:
    return path.read_text(encoding="utf-8") if path.exists() else ""


def say(text: str) -> None:
    print(text, flush=True)


def fail(reason: str, code: int = 2) -> NoReturn:
    print(f"error: {reason}", file=sys.stderr)
    sys.exit(code)


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        say("\nStarted containers keep running; `docker compose down` in deploy/ stops them.")
        sys.exit(130)
