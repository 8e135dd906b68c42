"""Trace files as spreadsheets and editors save them."""

import pytest

from decodiloco.config.spot_trace import read_trace
from decodiloco.errors import ConfigInvalid


def spans(tmp_path, text, encoding="utf-8"):
    (tmp_path / "trace").write_bytes(text.encode(encoding))
    return read_trace(tmp_path / "trace").spans


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
@pytest.mark.parametrize(
    "text",
    [
        '{"metadata": {"gap_seconds": 60}, "data": [1, 2]}',
        "seconds;learners\r\n0;1\r\n60,0;2\r\n;\r\n",
        "SECONDS\tLearners\t\r0\t1\t\r60\t2\t",
        '"seconds","learners"\n"0", "1"\n"60","2",\n',
        "sep=;\n0;1\n60;2",
        "0,\t1\n60.000,\t2",
        "  0   1\n 60   2",
        "Nächte, 2026\n\n,learners,seconds,zone\n0,1,0,east\n1,2,60,\n",
        "#seconds,learners\n# N/A, so far\n#NOTE\n0,1\n#30,4\n#####\n60,2",
        "1700000000,1\n1700000060,2",
    ],
)
def test_the_same_trace_in_another_form_is_the_same(tmp_path, text, encoding):
    assert spans(tmp_path, text, encoding) == ((60, 1), (60, 2))


def test_nobody_is_there_before_the_first_line(tmp_path):
    assert spans(tmp_path, "600,1\n660,0\n1200,0") == ((600, 0), (60, 1), (540, 0), (540, 0))


@pytest.mark.parametrize(
    "row", ["#N/A;4", '"#REF!";4', "#DIV/0!;4", "#NV;4", "####;4", "5;#N/A", ";4", "5;", "5;4;3",
            "1.200;4", "1,200;4"],
)  # fmt: skip
def test_a_row_without_two_clear_numbers_is_refused_by_line(tmp_path, row):
    with pytest.raises(ConfigInvalid, match="line 3"):
        spans(tmp_path, f"seconds;learners\n0;0\n{row}\n9000;1")


def test_another_unit_is_not_taken_for_seconds(tmp_path):
    with pytest.raises(ConfigInvalid, match="line 1 is 'minutes'"):
        spans(tmp_path, "minutes,learners\n0,1\n5,2")
