"""The overlay `one-node` in real pods, as docs/how-to/kubernetes.md says. `make kube-test` runs it.

The namespace enforces the Pod Security level `restricted`, and pods may request one CPU in all.
"""

import json
import re
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
import yaml

from tests.containers.cluster import ENDLESS, SMALL
from tests.containers.engine import find_engine
from tests.containers.images import STAND_INS, copy_deploy, prepare_images, with_binary
from tests.schedulers.namespaces import (
    Node,
    guide_commands,
    isolated_node,
    kill_script,
    require,
    until,
)
from tests.support.example_scripts import assert_trained
from tests.tidy.compose import RUN_TOML, variables
from tests.tidy.repository import ROOT, text_of

PROGRAMS = (
    "etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet", "kube-proxy",
    "kubectl", "containerd", "ctr", "runc", "/usr/lib/cni/bridge", "iptables", "dnsmasq",
    "catatonit", "openssl", "podman", "debootstrap",
)  # fmt: skip
ADVICE = (
    "On Debian: .ci/install; apt-get install containerd containernetworking-plugins dnsmasq-base "
    "catatonit openssl. From conda-forge: kubernetes-server kubernetes-node kubernetes-client etcd"
)
PAUSE = "localhost/decodiloco-pause:test"
CLAIMS = ("data-nats-0", "data-nats-1", "data-nats-2", "store", "project", "data")
FETCH = "import sys, urllib.request as web; print(web.urlopen(sys.argv[1]).read().decode())"


@pytest.fixture(scope="module")
def images(tmp_path_factory):
    require(PROGRAMS, ADVICE)
    engine = find_engine(podman_only=True)
    if isinstance(engine, str):
        pytest.skip(engine)
    folder = tmp_path_factory.mktemp("images")
    images = prepare_images(engine, folder, stand_ins=True, extras="")
    with_binary(engine, folder, PAUSE, Path(shutil.which("catatonit")), "-P")
    return images


@pytest.fixture
def image_folder(tmp_path):
    """Holds the node's images, which are too large to keep with the test's logs."""
    with TemporaryDirectory(dir=tmp_path) as folder:
        yield folder


@pytest.fixture
def node(images, image_folder, tmp_path):
    """A cluster with the images, and a namespace with a claim `data` of text."""
    names = {
        images["DECODILOCO_IMAGE"]: "library/decodiloco:local",
        STAND_INS["NATS_IMAGE"]: f"library/{variables()['NATS_IMAGE']}",
        STAND_INS["BASE_IMAGE"]: f"library/{variables()['BASE_IMAGE']}",
    }
    settings = {"KUBECONFIG": f"{tmp_path}/kubeconfig", "HOME": str(tmp_path), "PAUSE_IMAGE": PAUSE}
    settings["IMAGE_FOLDER"] = image_folder
    with isolated_node("kubernetes_node.sh", tmp_path, settings) as node:
        ctr = ("ctr", "--namespace=k8s.io", "images")
        save = ["podman", "save", "--quiet", "--multi-image-archive", PAUSE, *names]
        with subprocess.Popen(save, stdout=subprocess.PIPE) as saved:
            subprocess.run([*node.prefix, *ctr, "import", "-"], stdin=saved.stdout, check=True)
        for ours, public in names.items():
            node.run(*ctr, "tag", ours, f"docker.io/{public}")
        node.run("kubectl", "wait", "--for=condition=Ready", "node/node", "--timeout=280s")
        prepare_namespace(node)
        try:
            yield node
        finally:
            print(node.run("kubectl", "get", "pods", check=False))
            logs = "kubectl logs -l app.kubernetes.io/name --prefix --tail=200 > pods.log"
            node.run("sh", "-c", logs, check=False)
            print(f"logs are in {tmp_path}")


def prepare_namespace(node: Node) -> None:
    node.run("kubectl", "create", "namespace", "training")
    level = "pod-security.kubernetes.io/enforce=restricted"
    node.run("kubectl", "label", "namespace", "training", level)
    modes, size = ["ReadWriteOnce", "ReadWriteMany"], {"storage": "20Gi"}
    claim = {"accessModes": modes, "resources": {"requests": size}}
    objects = [("PersistentVolumeClaim", "data", claim)]
    for name in CLAIMS:
        node.run("mkdir", "--mode=777", f"/var/lib/{name}")
        place = {"hostPath": {"path": f"/var/lib/{name}"}}
        owner = {"claimRef": {"namespace": "training", "name": name}}
        volume = {"accessModes": modes, "capacity": size, **place, **owner}
        objects.append(("PersistentVolume", name, volume))
    (node.folder / "volumes.yaml").write_text(
        yaml.safe_dump_all(
            {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
            for kind, name, spec in objects
        )
    )
    node.run("kubectl", "apply", "-f", "volumes.yaml")
    node.run("sh", "-c", "seq 100000 > /var/lib/data/numbers.txt")


def write_overlay(folder: Path) -> Path:
    """`one-node` with a small run without end, and the patch for text from the manual."""
    overlay = copy_deploy(folder / "deploy") / "kubernetes/overlays/one-node"
    run = (overlay / "run.toml").read_text()
    run = run.replace("= 180", f"= {ENDLESS}").replace("inner_steps = 12", "inner_steps = 48")
    small = SMALL.replace("[run.training]", '[run.training]\ndata = "/data/*.txt"')
    (overlay / "run.toml").write_text(run + small)
    blocks = re.findall(r"```yaml\n(.*?)```", text_of("docs/how-to/kubernetes.md"), re.DOTALL)
    (patch,) = [yaml.safe_load(block) for block in blocks if "claimName" in block]
    kustomization = yaml.safe_load((overlay / "kustomization.yaml").read_text())
    kustomization["patches"] += patch["patches"]
    (overlay / "kustomization.yaml").write_text(yaml.safe_dump(kustomization))
    return overlay


def pods(node: Node) -> list[dict[str, Any]]:
    return json.loads(node.run("kubectl", "get", "pods", "-o", "json"))["items"]


def phases(node: Node) -> Counter[str]:
    """Also fails once a container has failed."""
    for pod in (listed := pods(node)):
        restarts = sum(each["restartCount"] for each in pod["status"].get("containerStatuses", ()))
        assert pod["status"]["phase"] != "Failed" and not restarts, pod["metadata"]["name"]
    return Counter(pod["status"]["phase"] for pod in listed)


def inside(node: Node, program: str, command: str, *options: str) -> dict[str, Any]:
    """The JSON report of one of our commands in the exporter's pod; empty if it has none."""
    line = ("kubectl", "exec", "deploy/exporter", "--", program, command, RUN_TOML, *options)
    lines = node.run(*line, "--json", check=False).splitlines()
    return json.loads(lines[-1]) if lines else {}


def wait_for_merges(node: Node, more: int) -> dict[str, Any]:
    """The status after so many more merges."""
    seen: list[dict[str, Any]] = []

    def made() -> int:
        if "step" in (status := inside(node, "decodiloco", "status")):
            seen.append(status)
        return seen[-1]["step"] - seen[0]["step"] if seen else 0

    until(f"{more} more merges are made", made, lambda count: count >= more)
    return seen[-1]


def evict(node: Node, prefix: str) -> None:
    """Evicts a pod as a drain does, and waits until its replacement is ready."""

    def ready() -> dict[str, str]:
        return {
            pod["metadata"]["uid"]: pod["metadata"]["name"]
            for pod in pods(node)
            if pod["metadata"]["name"].startswith(prefix)
            and any(each["ready"] for each in pod["status"].get("containerStatuses", ()))
        }

    ((uid, name),) = ready().items()
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
    (node.folder / "eviction.json").write_text(json.dumps(eviction))
    path = f"/api/v1/namespaces/training/pods/{name}/eviction"
    node.run("kubectl", "create", "--raw", path, "-f", "eviction.json")
    until(f"{name} is evicted and replaced", lambda: ready().keys() - {uid})


@pytest.mark.long
@pytest.mark.timeout(3600)  # only against a run without end: the waits follow progress
def test_one_node_starts_without_an_error_and_survives_evictions(node):
    node.run("kubectl", "apply", "--warnings-as-errors", "-k", str(write_overlay(node.folder)))
    started = Counter(Running=13, Succeeded=1)
    until("the run is open and all pods run", lambda: phases(node), lambda seen: seen == started)
    leader = wait_for_merges(node, 6)["leader"]
    assert phases(node) == started

    node.start("port-forward", "kubectl", "port-forward", "deploy/page", "8642")
    fetch = (sys.executable, "-c", FETCH, "http://127.0.0.1:8642/")
    until("the page is served", lambda: "<html" in node.run(*fetch, check=False))

    for prefix in ("learners-2-", f"syncers-{leader.removeprefix('syncer-')}-", "nats-1"):
        evict(node, prefix)
        wait_for_merges(node, 4)
    node.run("kubectl", "exec", "deploy/exporter", "--", "decodiloco", "close", RUN_TOML)
    node.run("kubectl", "wait", "--for=condition=Complete", "jobs", "--all", "--timeout=280s")

    assert verified_merges(node) >= 18


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_the_example_script_trains_through_a_kill_and_an_eviction(node):
    copy_clone(node.folder)
    *start, wait, fetch = guide_commands("kubernetes.md", "kubectl cp")
    node.run("sh", "-ec", "\n".join(start))
    wait_for_merges(node, 30)
    assert phases(node) == Counter(Running=13, Succeeded=2), "open and the evaluator have ended"

    kill_script(node, "learner-1")
    evict(node, "learners-2-")
    node.run("sh", "-c", wait, seconds=3000)
    node.run("sh", "-c", fetch)

    node.run("kubectl", "wait", "--for=condition=Complete", "jobs", "--all", "--timeout=280s")
    assert verified_merges(node) > 30
    assert_trained("train.py", node.folder, inside(node, "decodiloco", "status"))


def copy_clone(folder: Path) -> None:
    copy_deploy(folder / "deploy")
    (folder / "examples/scripts").mkdir(parents=True)
    for script in ROOT.glob("examples/scripts/*.py"):
        shutil.copy(script, folder / "examples/scripts")


def verified_merges(node: Node) -> int:
    report = inside(node, "replay", "verify", "--invariants")
    assert report["ok"] and report["merges_checked"] == report["merges"]
    print(f"{report['events']} events, {report['merges']} merges, all verified")
    return report["merges"]
