"""Whatever starts several ranks in deploy/ and its guides has a batch that they can share."""

import re

import pytest
import yaml

from decodiloco.config import load_config
from tests.tidy.repository import ROOT, text_of, tracked

SEQUENCES_PER_GPU = 8
OVERLAY = "deploy/kubernetes/overlays/torchrun"
RANKS = {
    "deploy/slurm/learners.sbatch": r"--nodes=(\d+) --gpus-per-node=(\d+)",
    "deploy/skypilot/learner.yaml": r"--gpus \w+:(\d+) --num-nodes (\d+)",
    "docs/how-to/by-hand.md": r"--(?:nodes=|gpus \w+:)(\d+) --(?:gpus-per-node=|num-nodes )(\d+)",
    "docs/how-to/several-gpus.md": r"--nproc-per-node (\d+)()",
}


@pytest.mark.parametrize("path", RANKS)
def test_an_example_with_several_ranks_names_a_batch_that_fits(path):
    ranks = {int(one) * int(other or 1) for one, other in re.findall(RANKS[path], text_of(path))}
    batches = {int(each) for each in re.findall(r"batch_sequences=(\d+)", text_of(path))}

    assert ranks and batches == {SEQUENCES_PER_GPU * each for each in ranks}


def test_the_overlay_has_a_batch_that_fits_its_ranks():
    job = yaml.safe_load(text_of(f"{OVERLAY}/learners.yaml"))
    (container,) = job["spec"]["template"]["spec"]["containers"]
    (hosts,) = [int(each["value"]) for each in container["env"] if each["name"] == "HOSTS"]
    ranks = hosts * container["resources"]["limits"]["nvidia.com/gpu"]
    generators = yaml.safe_load(text_of(f"{OVERLAY}/kustomization.yaml"))["configMapGenerator"]

    assert generators == [{"name": "run", "behavior": "replace", "files": ["run.toml"]}]
    run = load_config(ROOT / OVERLAY / "run.toml").run
    assert run.training.batch_sequences == SEQUENCES_PER_GPU * ranks


def test_no_other_shipped_file_starts_several_ranks():
    shipped = [path for path in tracked() if path.startswith("deploy/")]
    found = {path for path in shipped if re.search("nproc|--ranks", text_of(path))}

    assert found - set(RANKS) == {f"{OVERLAY}/learners.yaml"}
