"""Large tensors are split by rows, so that fragments are even."""

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from pydantic import ValidationError
from torch import nn

from decodiloco.config import RunConfig
from decodiloco.fragments.layout import Layout
from decodiloco.fragments.part import Part, is_tiling, local_piece, part_in_piece
from decodiloco.fragments.partition import TensorSpec, partition
from decodiloco.fragments.trained_tensors import layout_difference, trained_tensors
from decodiloco.learner.tensors.model import Handle, LearnerTensors
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.merge.model_digest import model_digest
from decodiloco.store.run.opening import Opening
from tests.support.copies import host_tensors

NEVER = 2**62
SHAPES = st.lists(st.lists(st.integers(1, 40), max_size=3).map(tuple), min_size=1, max_size=12)


def layout_of(shapes, fragments, **split):
    specs = [TensorSpec(f"t{index}", shape, "float32") for index, shape in enumerate(shapes)]
    return partition(specs, RunConfig(name="r", fragments=fragments), **split)


def sizes(layout):
    return [layout.elements(fragment) for fragment in range(layout.fragments)]


def test_the_fragments_of_distilgpt2_are_even():
    block = [(768, 2304), (768, 768), (768, 3072), (3072, 768), (2304,), (3072,), *[(768,)] * 6]
    shapes = [(50257, 768), (1024, 768), *block * 6]

    whole, split = layout_of(shapes, 24, split_elements_min=NEVER), layout_of(shapes, 24)

    assert max(sizes(whole)) / sum(sizes(whole)) > 0.47
    assert max(sizes(split)) - min(sizes(split)) <= 2 * 768
    assert {tensor.rows_of for tensor in split.tensors} == {None, "t0"}


def test_a_layout_without_pieces_has_no_field_of_pieces():
    [tensor] = layout_of([(16,)], 1).as_plain()["tensors"]

    assert list(tensor) == ["name", "shape", "dtype", "fragment", "rule", "aliases"]


@given(SHAPES, st.integers(1, 12), st.integers(1, 100))
def test_pieces_are_the_same_model_with_the_same_digest(shapes, fragments, elements_min):
    fragments = min(fragments, len(shapes))
    whole = layout_of(shapes, fragments, split_elements_min=NEVER)
    split = layout_of(shapes, fragments, split_elements_min=elements_min)
    random = np.random.default_rng(0)
    model = {each.name: random.standard_normal(each.shape, np.float32) for each in whole.tensors}

    pieces = [
        (each.name, model[each.model_name][each.rows])
        for fragment in range(fragments)
        for each in split.tensors_of(fragment)
    ]

    assert max(sizes(split)) <= max(sizes(whole))
    assert Layout.model_validate(split.as_plain()) == split
    assert layout_difference(whole, split) is None
    np.testing.assert_equal(split.join(pieces), model)
    assert model_digest(split, pieces) == model_digest(whole, model.items())
    assert model_digest(split, model.items()) == model_digest(whole, model.items())


@pytest.mark.parametrize("change", [{"first_row": 1}, {"dtype": "float16"}, {"rows_of": "t1"}])
def test_pieces_that_are_not_the_rows_of_one_tensor_are_refused(change):
    plain = layout_of([(30, 2), (1,), (1,)], 3, split_elements_min=8).as_plain()
    plain["tensors"][1].update(change)

    with pytest.raises(ValidationError, match="must be its rows"):
        Layout.model_validate(plain)


@pytest.mark.parametrize("cut", [0, 4, 10, 30])
def test_the_parts_of_two_ranks_cover_every_piece(cut):
    layout = layout_of([(30, 2), (1,), (1,)], 3, split_elements_min=8)
    ranks = Part((0, 0), (cut, 2)), Part((cut, 0), (30 - cut, 2))

    for piece in layout.pieces_of("t0"):
        parts = [part_in_piece(part, piece) for part in ranks]
        assert is_tiling([part for part in parts if part.elements], piece.shape)
        assert local_piece(torch.zeros(30, 2), piece).shape == piece.shape


def test_on_adopt_is_told_the_rows_and_a_rounded_model_is_warned_of_them():
    model = nn.ParameterList([torch.zeros(2**16, 8), torch.zeros(1)]).bfloat16()
    run = RunConfig(name="r", fragments=2)
    opening, calls = Opening(run, trained_tensors(model).layout(run), ()), []
    trained = UserModel(model, (torch.optim.SGD(model.parameters()),), on_adopt=calls.append)

    with pytest.warns(RuntimeWarning, match=r"splits 0 by rows.*parameters.rows"):
        tensors = LearnerTensors(opening, trained)
    [piece] = opening.layout.tensors_of(1)
    version = host_tensors({piece.name: np.ones(piece.shape, np.float32)})
    tensors.adopt(1, Handle(version), None, overwrite=True)

    assert [(list(each), each.rows) for each in calls] == [(["0"], {"0": slice(2**15, 2**16)})]
    assert model[0].sum(1).tolist() == [0.0] * 2**15 + [8.0] * 2**15
