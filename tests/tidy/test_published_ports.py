"""No file in deploy/ publishes a port on which it asks for no credentials."""

import re
import subprocess

import pytest
import yaml

from streams.nats.server import find_binary
from tests.geo.servers import free_ports
from tests.tidy.repository import ROOT, text_of, tracked
from tests.tidy.test_kubernetes import TWO, environment, objects_of, with_kubectl

SHIPPED = [path for path in tracked() if path.startswith("deploy/") and not path.endswith(".md")]
LEAFNODES = f"{TWO}/hub/leafnodes.yaml"
PUBLISHING = re.compile(
    r"LoadBalancer|NodePort|hostPort|hostNetwork|externalIPs|kind: (Ingress|Gateway|\w+Route)"
    r"|network_mode|ListenStream|--publish"
)
# Loopback, or an address that the user must name.
HOST_ADDRESS = re.compile(r"127\.0\.0\.1:|\$\{\w+:\?[^}]*private[^}]*\}:")


def test_only_the_port_for_regions_leaves_a_cluster():
    assert [path for path in SHIPPED if PUBLISHING.search(text_of(path))] == [LEAFNODES]


@pytest.mark.parametrize("path", [path for path in SHIPPED if "kubernetes" not in path])
def test_no_container_or_machine_opens_a_port_to_its_network(path):
    text = text_of(path)
    if path.endswith((".yaml", ".yml")):
        document = yaml.safe_load(text)
        services = document.get("services", {}).values()
        ports = [port for service in services for port in service.get("ports", ())]
        assert [port for port in ports if not HOST_ADDRESS.match(str(port))] == []
        assert "ports" not in document.get("resources", {}), "SkyPilot opens them to the internet"
    if not path.startswith(("deploy/compose", "deploy/nats/")):  # they run inside containers
        assert "0.0.0.0" not in text


def test_the_balancer_for_regions_is_internal():
    service = yaml.safe_load(text_of(LEAFNODES))
    private = ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"]

    assert service["spec"].get("loadBalancerSourceRanges") == private
    for provider in ("gke", "aws", "azure"):
        assert re.search(f"(?i){provider}.*internal", yaml.dump(service["metadata"]["annotations"]))


def leafnodes_server(folder, site, conf, port, password):
    """Starts a server with the shipped `leafnodes` block and the variables of the site's pod."""
    block = "leafnodes {" + (ROOT / TWO / conf).read_text().partition("leafnodes {")[2]
    pod = objects_of(site)["StatefulSet", "nats"]["spec"]["template"]["spec"]

    def localized(text):
        return re.sub(r"[\w.]+:7422", f"127.0.0.1:{port}", text).replace("$(PASSWORD)", password)

    (folder / site).write_text(localized(block))
    variables = {name: localized(text) for name, text in environment(pod).items()}
    command = [find_binary(), "-c", folder / site, "--addr=127.0.0.1", "--port=-1", "--trace"]
    return subprocess.Popen(command, env=variables, stderr=subprocess.PIPE, text=True)


def first_match(server, pattern):
    return next(found[0] for line in server.stderr if (found := re.search(pattern, line)))


@with_kubectl
@pytest.mark.parametrize(("password", "outcome"), [("12m4", "->> [LS+"), ("other", "Violation")])
def test_the_hub_admits_a_region_only_with_the_password(tmp_path, request, password, outcome):
    (port,) = free_ports(1)

    def start(*arguments):
        server = leafnodes_server(tmp_path, *arguments)
        request.addfinalizer(server.communicate)
        request.addfinalizer(server.kill)
        return server

    hub = start("hub", "hub/hub.conf", port, "12m4")
    first_match(hub, "Server is ready")
    start("east", "region/leaf.conf", port, password)

    assert first_match(hub, r"->> \[LS\+|Violation") == outcome  # LS+ shares a subscription
