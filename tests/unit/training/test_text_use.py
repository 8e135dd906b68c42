"""All training text is read, held-out text is not, and another text is noticed."""

import gzip
import json

import numpy as np
import pytest

from decodiloco.config import TrainingConfig
from decodiloco.config.resolving import stored_run_config
from decodiloco.learner.data_start import first_window
from decodiloco.training.text.corpus import Corpus, read_corpus, split_by_passage
from decodiloco.training.text.documents import Document
from decodiloco.training.text.shards import TextChanged
from decodiloco.training.trainer import open_batches

CONTEXT = 8
TOKENS = np.arange(120, dtype=np.uint8).repeat(CONTEXT + 1)  # window n consists of token n
CORPUS = Corpus(TOKENS, TOKENS, b"d" * 32)
AUTO = TrainingConfig(batch_sequences=2)


def lines(first, last):
    return "".join(f"{number:08}\n" for number in range(first, last))


def sides(folder):
    corpus = read_corpus(TrainingConfig(data=f"{folder}/*"), CONTEXT)
    parts = corpus.training, corpus.held_out
    return [set(map(int, part.tobytes().replace(b"\0", b"").split())) for part in parts]


def test_no_line_changes_sides_when_files_grow_or_are_copied_renamed_or_added(tmp_path):
    (tmp_path / "book.txt").write_text(lines(0, 800))
    kept, held = sides(tmp_path)
    (tmp_path / "book.txt").rename(tmp_path / "copy.txt")
    (tmp_path / "book.gz").write_bytes(gzip.compress(lines(0, 1600).encode()))
    (tmp_path / "added.txt").write_text(lines(1600, 2400))
    kept_later, held_later = sides(tmp_path)

    assert (len(kept), len(held), len(kept_later), len(held_later)) == (720, 80, 2160, 240)
    assert kept < kept_later and held < held_later and not kept_later & held_later


def test_short_records_are_held_out_whole_with_their_duplicates(tmp_path):
    records = [json.dumps({"text": lines(n % 1000, n % 1000 + 1)}) for n in range(2000)]
    (tmp_path / "a.jsonl").write_text("\n".join(records))
    kept, held = sides(tmp_path)

    assert sorted([*kept, *held]) == list(range(1000)) and 70 < len(held) < 130


def test_a_text_of_less_than_a_passage_holds_out_its_end(tmp_path):
    (tmp_path / "a").write_text(lines(0, 8))
    training = TrainingConfig(data=f"{tmp_path}/a", held_out_share=0.25, batch_sequences=1)
    assert read_corpus(training, CONTEXT).held_out.tobytes() == lines(6, 8).encode()


def test_the_split_does_not_depend_on_the_pieces_of_a_file():
    text = lines(0, 800)
    pieces = [Document("a", text[:2000]), Document("a", text[2000:], is_continuation=True)]
    assert split_by_passage(pieces, 0.3, 8) == split_by_passage([Document("a", text)], 0.3, 8)


@pytest.mark.parametrize(("learners", "learners_min"), [(1, 1), (3, 3), (4, 1), (6, 3)])
def test_the_learners_together_read_every_window_once(learners, learners_min):
    read = []
    for slot in range(learners):
        batches = open_batches(AUTO, CONTEXT, CORPUS, slot, learners_min)
        read += [row[0] for _ in range(60 // learners) for row in batches.next_batch()]
    assert sorted(read) == list(range(120))


def test_a_late_learner_alone_reads_every_window_across_restarts():
    read, cursor = [], {"pass": 0, "batch": 0}
    for _ in range(60):
        batches = open_batches(AUTO, CONTEXT, CORPUS, 5)
        batches.resume(cursor)
        read += [row[0] for row in batches.next_batch()]
        cursor = batches.cursor
    assert sorted(read) == list(range(120))


@pytest.mark.parametrize("learners_min", [1, 3, 7])
def test_any_number_of_learners_start_far_apart(learners_min):
    for learners in range(learners_min, 70):
        starts = sorted(first_window(slot, learners_min, 10**6) for slot in range(learners))
        assert min(np.diff([*starts, 10**6])) > 10**6 / (2 * learners)


def test_a_cursor_of_another_text_of_the_same_length_is_refused():
    cursor = open_batches(AUTO, CONTEXT, CORPUS, 0).cursor
    other = Corpus(TOKENS + 1, TOKENS, CORPUS.digest)
    batches = open_batches(AUTO, CONTEXT, other, 0)
    with pytest.raises(TextChanged, match="accept_changed_text"):
        batches.resume(cursor)
    batches.skip_pass(cursor)
    assert batches.cursor == {"pass": 1, "batch": 0, "text": other.text_id()}


def test_a_run_of_an_earlier_release_keeps_its_reader_and_its_cursors():
    training = stored_run_config({"name": "old", "training": {"shards": 2}}).training
    assert training.reader == "bytes"
    assert open_batches(training, CONTEXT, CORPUS, 0).cursor == {"pass": 0, "batch": 0}
