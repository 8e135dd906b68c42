"""No comment stands alone at the top level: it belongs to a docstring, or to the line below it."""

import re

from tests.tidy.repository import python_files, text_of

BANNER = re.compile(r"(?<=\n\n)(?:#.*\n)+(?=\n)")


def test_no_file_has_a_section_banner():
    found = [(path, text) for path in python_files() for text in BANNER.findall(text_of(path))]
    assert found == [], "move it into a docstring, or split the file"


def test_a_comment_on_the_next_line_is_no_banner():
    assert BANNER.findall("A = 1\n\n# Why.\nB = 2\n\n# Part\n# two.\n\nC = 3\n") == [
        "# Part\n# two.\n"
    ]
