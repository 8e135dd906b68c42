"""Both sides of each limit in docs/reference/config.md."""

import pytest

from streams.errors import Failure
from tests.support.limits import LIMITS

MARKERS = dict.fromkeys(["tensors in a blob", "a line of a JSONL file"], pytest.mark.long)
CASES = [pytest.param(limit, id=limit.what, marks=MARKERS.get(limit.what, ())) for limit in LIMITS]


@pytest.mark.parametrize("limit", CASES)
def test_input_is_accepted_at_the_limit_and_refused_above_it(limit):
    limit.reach(limit.most)
    with pytest.raises(Failure, match=limit.error):
        limit.reach(limit.most + limit.step)
