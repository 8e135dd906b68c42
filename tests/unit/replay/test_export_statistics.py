"""An export of an adapter has the running statistics of the run, or says that it has not."""

import numpy as np

from decodiloco.training.export.model import ExportedModel, LazyTensor
from replay.export.run_model import _with_statistics


def tensor(name, value):
    return LazyTensor(name, (1,), lambda: [np.full(1, value, np.float32)])


def exported(*tensors):
    notes = []
    stored = [tensor("base_model.model.norm.running_var", 4)]
    model = _with_statistics(ExportedModel("Net", {}, {}, [*tensors]), stored, notes.append)
    return {each.name: each.read().item() for each in model.tensors}, notes


def test_a_merged_model_gets_them_in_place_of_those_of_its_base():
    values, notes = exported(tensor("norm.weight", 2), tensor("norm.running_var", 1))

    assert (values, notes) == ({"norm.weight": 2, "norm.running_var": 4}, [])


def test_an_adapter_by_itself_names_what_it_lacks():
    values, [note] = exported(tensor("lora_A.weight", 2))

    assert values == {"lora_A.weight": 2} and "omits 1 running statistics" in note
