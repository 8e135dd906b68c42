"""Messages and --help use the field's words, and cite no file that an installed package lacks.

The header of a source file defines no words of its own.
"""

import ast
import re

from tests.tidy.repository import PACKAGES, nodes_of, python_files, text_of, tracked

# Only words without another meaning. "Line", "offer" and "life" also occur in stored texts.
RETIRED = re.compile(
    r"\b(held-out (loss|text|data|tokens)|byte decoder|fates? of|attendance|in vain|mend(s|ed)?"
    r"|dealing|h[eo]lds? back|slow lines?|the page|at (the )?opening|AskedWrongly)\b",
    re.IGNORECASE,
)
REPOSITORY_FILE = re.compile(r"(?<![\w/])(docs|deploy|examples|tests)/\w|\w\.md\b")
ITALICS = re.compile(r"(?<![\w*`])\*[A-Za-z][A-Za-z \n-]*\*(?![\w*])")


def messages():
    """Place and text of each string of several words, and of the configs that `init` writes."""
    for path in python_files(*PACKAGES):
        nodes = nodes_of(path)
        # The docstring of a command is its --help.
        docstrings = {x.value for x in nodes if isinstance(x, ast.Expr) and "/cli/" not in path}
        for node in nodes:
            is_text = isinstance(node, ast.Constant) and isinstance(node.value, str)
            if is_text and " " in node.value and node not in docstrings:
                yield f"{path}:{node.lineno}", node.value
    for path in tracked():
        if path.startswith("decodiloco/") and path.endswith(".toml"):
            yield path, text_of(path)


def occurrences(pattern):
    return [(place, found[0]) for place, text in messages() for found in pattern.finditer(text)]


def test_no_message_has_a_retired_word():
    assert occurrences(RETIRED) == []


def test_no_message_cites_a_file_of_the_repository():
    assert occurrences(REPOSITORY_FILE) == []


def test_no_header_defines_a_term_in_italics():
    """Choose a name that needs no definition, or explain the term once, at its type."""
    headers = {
        path: ast.get_docstring(ast.parse(text_of(path))) for path in python_files(*PACKAGES)
    }
    terms = {path: ITALICS.findall(header or "") for path, header in headers.items()}
    assert {path: found for path, found in terms.items() if found} == {}
