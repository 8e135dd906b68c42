"""deploy/geo: nats-server accepts the configs, and they agree with the docs."""

import re
import shutil

import pytest
import yaml

from decodiloco.config import load_config
from decodiloco.operate.keys import ACCOUNTS_FILE, DEFAULT_KEYS, KeyRequest, make_keys
from tests.tidy.compose import VARIABLE
from tests.tidy.programs import check_nats_config, output_of
from tests.tidy.repository import ROOT, text_of

GEO = ROOT / "deploy" / "geo"
FILES = sorted(path.name for path in GEO.rglob("*.conf"))
VARIABLES = {
    "LISTEN": "127.0.0.1:4222",
    "LEAF_LISTEN": "127.0.0.1:7422",
    "STORE_DIR": "/nowhere",
    "REGION": "east",
    "HUB_LEAF": "nats://hub.example:7422",
    "RUN": "geo",
}
CACHE_VARIABLES = {
    *("LISTEN", "STORE", "STORE_SCHEME", "STORE_CA", "CACHE_DIR", "CACHE_SIZE"),
    *("NGINX_IMAGE", "CACHE_ADDRESS", "CACHE_PORT"),
}


@pytest.mark.parametrize("name", FILES)
def test_nats_server_accepts_it_and_syncs_always(name, tmp_path):
    config = load_config(GEO / "run.toml")
    make_keys(config, tmp_path, [KeyRequest("leaf", "east"), KeyRequest("learner", "a@east")])
    seed = (tmp_path / "leaf-east.nk").read_text().splitlines()[-1]
    shutil.copy(GEO / name, tmp_path)
    text = text_of(f"deploy/geo/{name}")
    if "server.pem" in text:
        certificate = ("-nodes", "-subj", "/CN=x", "-keyout", "server.key", "-out", "server.pem")
        key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256")
        output_of("openssl", "req", "-x509", *key, *certificate, cwd=tmp_path)
        shutil.copy(tmp_path / "server.pem", tmp_path / "ca.pem")
    variables = {**VARIABLES, "LEAF_SEED": seed}
    check_nats_config(tmp_path / name, **{key: f'"{value}"' for key, value in variables.items()})
    assert "sync_interval: always" in text
    used = set(re.findall(r"\$([A-Z_]+)", text))
    documented = set(re.findall(r"`([A-Z_]+)`", text_of("deploy/geo/README.md")))
    assert used <= documented <= variables.keys() | CACHE_VARIABLES
    assert (ACCOUNTS_FILE in text) == name.endswith("-secure.conf")


def test_the_cache_uses_the_documented_variables():
    used = set(re.findall(r"\$\{([A-Z_]+)\}", text_of("deploy/geo/store-cache.conf.template")))
    page = text_of("deploy/geo/README.md")
    (filled,) = re.findall(r"envsubst '(.*?)'", page)
    (given,) = re.findall(r"export ([^`]*?)\nenvsubst", page, re.DOTALL)
    service = yaml.safe_load(text_of("deploy/geo/store-cache.yaml"))["services"]["store-cache"]
    defaults = set(VARIABLE.findall(text_of("deploy/geo/store-cache.yaml")))

    required = set(re.findall(r"\$\{(\w+):\?", service["ports"][0]))
    assert used | required | {name for name, _ in defaults} == CACHE_VARIABLES
    assert used == set(re.findall(r"[A-Z_]+", filled)) == set(re.findall(r"([A-Z_]+)=", given))
    assert used == service["environment"].keys()
    assert ("NGINX_IMAGE", "nginx:1.28-alpine") in defaults
    assert "./store-cache.conf.template:" in service["volumes"][0]


def test_the_run_has_a_region_for_the_hub_and_the_pages_name_the_others():
    config = load_config(GEO / "run.toml")
    assert config.here.region == "hub" == config.run.regions[0]
    assert "domain: hub" in text_of("deploy/geo/hub.conf")
    page = text_of("deploy/geo/README.md")
    for region in config.run.regions[1:]:
        assert f"--leaf {region}" in page
    assert all(role != "leaf" for role, _ in DEFAULT_KEYS)


def test_secure_and_plain_configs_share_their_settings():
    assert FILES == ["hub-secure.conf", "hub.conf", "region-secure.conf", "region.conf"]
    for site in ("hub", "region"):
        plain, secure = (text_of(f"deploy/geo/{site}{kind}.conf") for kind in ("", "-secure"))
        kept = re.search(r"max_payload.*?js_ack_fc_v2: false }", plain, re.DOTALL)
        assert kept and kept[0] in secure


@pytest.mark.parametrize("name", ["125m", "2027", "2027-01-run", "no"])
def test_any_name_works_when_it_is_quoted_as_the_page_shows(name, tmp_path):
    (example,) = re.findall(r"RUN='(.*?)'", text_of("deploy/geo/README.md"))
    remote = '{url: "nats://127.0.0.1:7422", account: $RUN}'
    path = tmp_path / "region.conf"
    path.write_text(f'accounts {{ "{name}": {{}} }}\nleafnodes {{ remotes: [{remote}] }}\n')

    check_nats_config(path, RUN=re.sub(r"\w+", name, example))
