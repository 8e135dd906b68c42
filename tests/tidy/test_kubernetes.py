"""deploy/kubernetes: the manifests follow the API schemas, and their references resolve."""

import os
import re
import shutil
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from decodiloco.config import load_config
from tests.tidy.programs import (
    check_nats_config,
    output_of,
    parse_command,
    parse_torchrun,
    run_wrapper,
    write_script,
    write_stub,
    write_torchrun,
)
from tests.tidy.repository import ROOT, text_of

FOLDER = ROOT / "deploy" / "kubernetes"
VERSIONS = ("1.31.0", kubernetes_validate.latest_version())
COMPONENT = FOLDER / "script/command"
# Each is applied by itself.
PROJECTS = FOLDER / "script/project.yaml", FOLDER / "script/one-node/project.yaml"
KUSTOMIZATIONS = sorted({path.parent for path in FOLDER.rglob("kustomization.yaml")} - {COMPONENT})
RUN_TOML = "/etc/decodiloco/run.toml"
START_ROLE = ROOT / "deploy" / "start-role"
TWO = "deploy/kubernetes/overlays/two-regions"

with_kubectl = pytest.mark.skipif(shutil.which("kubectl") is None, reason="no kubectl on the path")


def manifests() -> Iterator[tuple[Path, dict[str, Any]]]:
    """Every object of every file that a kustomization names as a resource."""
    for path in PROJECTS:
        yield from ((path, document) for document in yaml.safe_load_all(path.read_text("utf-8")))
    for folder in KUSTOMIZATIONS:
        for resource in kustomization(folder)["resources"]:
            path = folder / resource
            if path.is_file():
                for document in yaml.safe_load_all(path.read_text(encoding="utf-8")):
                    yield path, document


def kustomization(folder: Path) -> dict[str, Any]:
    return yaml.safe_load((folder / "kustomization.yaml").read_text("utf-8"))


def spec_of(kind, name):
    (match,) = [case[1] for case in MANIFESTS if name_of(case).endswith(f":{kind}/{name}")]
    return match["spec"]


@cache
def kustomize(folder):
    return list(yaml.safe_load_all(output_of("kubectl", "kustomize", folder)))


def parse_arguments(container):
    arguments = [each.replace("$(JOB_COMPLETION_INDEX)", "0") for each in container["args"]]
    program = "replay" if "replay" in container["command"] else "decodiloco"
    return parse_command(program, *arguments).params


def name_of(case: tuple[Path, dict[str, Any]]) -> str:
    path, document = case
    return f"{path.relative_to(FOLDER)}:{document['kind']}/{document['metadata']['name']}"


MANIFESTS = list(manifests())
PODS = [
    (name_of(case), case[1]["spec"]["template"]["spec"], case[1])
    for case in MANIFESTS
    if "template" in case[1]["spec"]
]


@pytest.mark.long
@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("case", MANIFESTS, ids=name_of)
def test_a_manifest_obeys_the_schema(case, version):
    kubernetes_validate.validate(case[1], version, strict=True)


def test_a_kustomization_names_files_that_are_there():
    assert len(KUSTOMIZATIONS) >= 2
    for folder in KUSTOMIZATIONS:
        values = kustomization(folder)
        named = list(values["resources"])
        for generator in values.get("configMapGenerator", ()):
            named += generator["files"]
        for item in named:
            assert (folder / item).exists(), f"{folder.name}: {item}"


@pytest.mark.long
@with_kubectl
@pytest.mark.parametrize("folder", KUSTOMIZATIONS, ids=lambda path: path.name)
def test_kustomize_output_follows_the_schema_and_has_its_config_maps(folder):
    objects = kustomize(folder)
    configs = {item["metadata"]["name"] for item in objects if item["kind"] == "ConfigMap"}
    for item in objects:
        kubernetes_validate.validate(item, VERSIONS[-1], strict=True)
        pod = item.get("spec", {}).get("template", {}).get("spec", {})
        mounted = {
            each["configMap"]["name"] for each in pod.get("volumes", ()) if "configMap" in each
        }
        assert mounted <= configs, item["metadata"]["name"]


def test_every_file_is_named_by_a_kustomization():
    for path in FOLDER.rglob("*"):
        if path.is_file() and path.name != "kustomization.yaml" and path not in PROJECTS:
            assert path.name in (path.parent / "kustomization.yaml").read_text("utf-8"), path


@pytest.mark.parametrize(("name", "pod", "owner"), PODS, ids=[pod[0] for pod in PODS])
def test_a_pod_runs_a_valid_command(name, pod, owner):
    for container in pod["containers"]:
        if container["image"] != "decodiloco:local":
            continue
        params = parse_arguments(container)
        assert str(params.get("run") or params["place"]) == RUN_TOML
        if "$(JOB_COMPLETION_INDEX)" in " ".join(container["args"]):
            assert owner["spec"]["completionMode"] == "Indexed"


@pytest.mark.parametrize(("name", "pod", "owner"), PODS, ids=[pod[0] for pod in PODS])
def test_a_pod_is_unprivileged_and_has_its_volumes_ports_and_limits(name, pod, owner):
    claims = owner["spec"].get("volumeClaimTemplates", ())
    volumes = {volume["name"] for volume in pod.get("volumes", ())}
    volumes |= {claim["metadata"]["name"] for claim in claims}
    for container in pod["containers"]:
        assert {mount["name"] for mount in container["volumeMounts"]} == volumes
        assert container["resources"]["requests"] and container["resources"]["limits"]
        ports = {port["name"] for port in container.get("ports", ())}
        for probe in ("startupProbe", "readinessProbe", "livenessProbe"):
            if probe in container:
                assert container[probe]["httpGet"]["port"] in ports
        # The Pod Security level `restricted`.
        assert pod["securityContext"]["runAsNonRoot"] is True
        assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
        assert container["securityContext"]["allowPrivilegeEscalation"] is False
        assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}
        if container["image"] == "decodiloco:local":
            assert container["command"][0] == START_ROLE.name
            assert container["securityContext"]["readOnlyRootFilesystem"] is True


@pytest.mark.parametrize(("exit_code", "expected"), [(0, 0), (1, 1), (2, 2), (None, 143)])
def test_a_job_that_gets_sigterm_does_not_count_as_complete(tmp_path, exit_code, expected):
    write_stub(tmp_path / "decodiloco", exit_code)
    stop = os.kill if exit_code is None else None
    assert run_wrapper([START_ROLE, "decodiloco", "a"], tmp_path, stop) == (expected, ["a"])


@pytest.mark.parametrize(("seconds", "expected"), [("900", (0, ["a", "a"])), ("0", (3, ["a"]))])
def test_a_role_is_started_again_while_its_servers_may_be_starting(tmp_path, seconds, expected):
    write_script(tmp_path / "decodiloco", 'echo "$@"\n[ -e "$0.ran" ] || { : >"$0.ran"; exit 3; }')
    write_script(tmp_path / "sleep", "")
    command = [START_ROLE, "decodiloco", "a"]
    assert run_wrapper(command, tmp_path, None, START_SECONDS=seconds) == expected


@with_kubectl
def test_one_node_leaves_one_of_two_cpus_to_kubernetes():
    specs = [item.get("spec", {}) for item in kustomize(FOLDER / "overlays/one-node")]
    millicores = sum(
        spec.get("parallelism", spec.get("replicas"))
        * int(container["resources"]["requests"]["cpu"].removesuffix("m"))
        for spec in specs
        if "template" in spec
        for container in spec["template"]["spec"]["containers"]
    )
    assert millicores == 850  # as its kustomization says


def test_a_failing_index_neither_ends_nor_delays_the_others():
    for job in (owner["spec"] for _, _, owner in PODS if owner["kind"] == "Job"):
        assert job["backoffLimitPerIndex"] and not {"backoffLimit", "maxFailedIndexes"} & set(job)
        assert [rule["action"] for rule in job["podFailurePolicy"]["rules"]] == [
            "Ignore",
            "FailIndex",
        ]


def test_the_open_job_completes_on_an_open_run():
    (container,) = spec_of("Job", "open")["template"]["spec"]["containers"]
    assert parse_arguments(container)["exist_ok"]


@pytest.mark.parametrize(
    ("hosts", "index", "learner", "first"), [(1, 3, 3, 3), (2, 2, 1, 2), (2, 3, 1, 2)]
)
def test_consecutive_pods_form_a_learner_under_torchrun(tmp_path, hosts, index, learner, first):
    job = yaml.safe_load((FOLDER / "overlays/torchrun/learners.yaml").read_text("utf-8"))["spec"]
    pod = job["template"]["spec"]
    (container,) = pod["containers"]
    assert job["completions"] == job["parallelism"] == 4 * int(environment(pod)["HOSTS"])
    assert spec_of("Service", pod["subdomain"])["clusterIP"] == "None"
    variables = {"HOSTS": str(hosts), "JOB_COMPLETION_INDEX": str(index), "POD_IP": "pod"}
    write_torchrun(tmp_path)
    write_script(tmp_path / "start-role", 'echo "$@" > "$0.called"; exit 3')

    command = container["command"] + container["args"]
    _, (line,) = run_wrapper(command, tmp_path, None, **environment(pod) | variables)

    assert (tmp_path / "start-role.called").read_text() == f"decodiloco status {RUN_TOML}\n"
    options, params = parse_torchrun(line)
    assert (options.nnodes, params["id_"]) == (str(hosts), f"learner-{learner}")
    assert options.rdzv_endpoint == f"learners-{first}.{pod['subdomain']}:29400"
    assert f"is_host={int(index == first)}" in options.rdzv_conf


def test_services_and_budgets_select_existing_pods():
    labels = [owner["spec"]["template"]["metadata"]["labels"] for _, _, owner in PODS]
    for case in MANIFESTS:
        spec = case[1]["spec"]
        if case[1]["kind"] == "Service":
            assert spec["selector"] in labels, name_of(case)
        if case[1]["kind"] == "PodDisruptionBudget":
            assert spec["selector"]["matchLabels"] in labels, name_of(case)


RUNS = sorted(FOLDER.rglob("run.toml"))


@pytest.mark.parametrize("path", RUNS, ids=lambda path: path.parent.name)
def test_a_run_reaches_the_servers_that_the_manifests_start(path):
    config = load_config(path)
    names = [f"nats-{index}.nats" for index in range(spec_of("StatefulSet", "nats")["replicas"])]
    assert config.run.tape_replicas == len(names)
    routes = re.findall(
        r'"nats://([^:"]+):6222"', text_of("deploy/kubernetes/cluster/cluster.conf")
    )
    assert routes == names
    if path.parent.name in ("region", "east", "west"):  # a region has one server
        del names[1:]
    assert config.here.nats.split(",") == [f"nats://{name}:4222" for name in names]
    assert config.here.store_endpoint is None


def test_enough_learners_start_for_the_first_round():
    for path in RUNS:
        assert load_config(path).run.learners_min <= spec_of("Job", "learners")["parallelism"]


def test_nats_has_the_same_config_as_in_compose():
    base = text_of("deploy/kubernetes/cluster/server.conf")
    assert base == text_of("deploy/nats/server.conf")
    assert "sync_interval: always" in base
    ours, theirs = (
        text_of(f"deploy/{folder}/cluster.conf").partition("\n")[2].partition("routes:")[0]
        for folder in ("kubernetes/cluster", "nats")
    )
    assert ours == theirs


REGIONS = ROOT / TWO
NAMES = sorted(path.name for path in REGIONS.iterdir() if path.name not in ("hub", "region"))


def objects_of(name: str) -> dict[tuple[str, str], dict[str, Any]]:
    """The objects of the hub or a region, by kind and name without the hash suffix."""
    return {
        (item["kind"], re.sub(r"-[0-9a-z]{10}$", "", item["metadata"]["name"])): item
        for item in kustomize(REGIONS / name)
    }


def environment(pod: dict[str, Any]) -> dict[str, str]:
    return {item["name"]: item["value"] for item in pod["containers"][0]["env"] if "value" in item}


def test_hub_and_regions_run_one_run():
    hub, region = (load_config(REGIONS / name / "run.toml") for name in ("hub", "region"))
    assert hub.run == region.run
    assert hub.here.store == region.here.store
    assert sorted(hub.run.regions) == sorted([*NAMES, hub.here.region]) and len(NAMES) == 2


@with_kubectl
@pytest.mark.parametrize("name", NAMES)
def test_a_region_has_a_server_of_its_domain_and_learners_of_its_own(name):
    objects = objects_of(name)
    assert {kind for kind, _ in objects} == {
        "ConfigMap", "Service", "StatefulSet", "PodDisruptionBudget", "Job",
    }  # fmt: skip
    nats = objects["StatefulSet", "nats"]["spec"]
    values = environment(nats["template"]["spec"])
    assert (nats["replicas"], values["SERVER_NAME"], values["REGION"]) == (
        1,
        f'"{name}"',
        f'"{name}"',
    )
    (learners,) = objects["Job", "learners"]["spec"]["template"]["spec"]["containers"]
    params = parse_arguments(learners)
    assert params["id_"] == f"{name}-0"
    config = load_config(REGIONS / "region" / "run.toml", params["settings"])
    assert config.here.region == name


@with_kubectl
def test_the_hub_listens_where_the_regions_join():
    objects = objects_of("hub")
    jobs = {name for kind, name in objects if kind == "Job"}
    assert jobs == {"open", "syncers", "evaluator", "archive"}
    (server,) = objects["StatefulSet", "nats"]["spec"]["template"]["spec"]["containers"]
    (port,) = [each["containerPort"] for each in server["ports"] if each["name"] == "leafnodes"]
    assert objects["Service", "leafnodes"]["spec"]["ports"] == [{"name": "leafnodes", "port": port}]
    assert f'leafnodes {{\n  listen: "0.0.0.0:{port}"' in text_of(f"{TWO}/hub/hub.conf")
    for name in NAMES:
        pod = objects_of(name)["StatefulSet", "nats"]["spec"]["template"]["spec"]
        assert environment(pod)["HUB"].endswith(f':{port}"')


@pytest.mark.parametrize(("place", "file"), [("hub", "hub.conf"), ("region", "leaf.conf")])
def test_a_nats_server_takes_the_configuration(tmp_path, place, file):
    for path in (*(FOLDER / "cluster").glob("*.conf"), REGIONS / place / file):
        text = path.read_text("utf-8").replace('"/data"', f'"{tmp_path}"')
        (tmp_path / path.name).write_text(text, encoding="utf-8")
    variables = {"SERVER_NAME": "one", "REGION": "east", "HUB": "nats://hub.example:7422"}
    check_nats_config(tmp_path / file, QUOTED_PASSWORD='"secret"', **variables)


def containers_of(folder: str) -> dict[str, tuple[dict[str, Any], dict[str, Any]]]:
    """By name, the spec and the container of each Job and Deployment."""
    owners = [each for each in kustomize(FOLDER / folder) if each["kind"] in ("Job", "Deployment")]
    specs = {owner["metadata"]["name"]: owner["spec"] for owner in owners}
    return {name: (spec, *spec["template"]["spec"]["containers"]) for name, spec in specs.items()}


@with_kubectl
def test_one_node_has_a_store_that_syncs_and_frees_space_at_once():
    assert load_config(FOLDER / "overlays/one-node/run.toml").here.store == "file:///store"
    for _, container in containers_of("overlays/one-node").values():
        assert {"name": "store", "mountPath": "/store"} in container["volumeMounts"]


@with_kubectl
@pytest.mark.parametrize("name", ["cluster", "one-node", "torchrun", "hub", "east", "west"])
def test_a_script_runs_in_its_project_with_its_own_length_and_few_retries(name):
    given = load_config(FOLDER / "script" / name / "run.toml").run.model_fields_set
    assert given <= {"name", "learners_min", "tape_replicas", "regions"}
    maps = [each for each in kustomize(FOLDER / "script" / name) if each["kind"] == "ConfigMap"]
    (command,) = [each["metadata"]["name"] for each in maps if "COMMAND" in each["data"]]
    containers = containers_of(f"script/{name}")
    roles = containers.keys() & {"open", "learners"}

    assert roles
    for job, container in map(containers.get, roles):
        assert "here.disk=/project/disk" in parse_arguments(container)["settings"]
        assert container["args"][-4:] == ["--", "sh", "-c", "exec $(COMMAND)"]
        assert {"configMapRef": {"name": command}} in container["envFrom"]
        assert (container["workingDir"], job["backoffLimitPerIndex"]) == ("/project", 5)


@with_kubectl
@pytest.mark.parametrize(("index", "learner"), [("1", "learner-0"), ("2", "learner-1 sibling")])
def test_a_script_under_torchrun_gets_its_run_and_one_main_learner(tmp_path, index, learner):
    _, container = containers_of("script/torchrun")["learners"]
    shown = 'echo $DECODILOCO_RUN $DECODILOCO_LEARNER $DECODILOCO_ROLE; printf "%s\\n" "$@"'
    write_script(tmp_path / "torchrun", shown)
    write_script(tmp_path / "start-role", "")
    variables = {"HOSTS": "2", "JOB_COMPLETION_INDEX": index, "COMMAND": "torchrun t.py 'a b'"}

    _, lines = run_wrapper(container["command"] + container["args"], tmp_path, None, **variables)

    assert lines[:3] + lines[-2:] == [f"{RUN_TOML} {learner}", "--nnodes", "2", "t.py", "a b"]


def test_one_node_has_the_same_project_in_a_claim_that_any_storage_class_provides():
    shared, own = ([*yaml.safe_load_all(path.read_text("utf-8"))] for path in PROJECTS)

    shared[0]["spec"]["accessModes"] = ["ReadWriteOnce"]

    assert own == shared


@pytest.mark.parametrize("job", ["open", "learners"])
def test_a_pod_that_runs_a_scripts_loader_has_shared_memory(job):
    pod = yaml.safe_load(text_of(f"deploy/kubernetes/cluster/{job}.yaml"))["spec"]["template"]

    mounts = pod["spec"]["containers"][0]["volumeMounts"]

    assert {"name": "shared-memory", "mountPath": "/dev/shm"} in mounts
    assert {"name": "shared-memory", "emptyDir": {"medium": "Memory"}} in pod["spec"]["volumes"]
