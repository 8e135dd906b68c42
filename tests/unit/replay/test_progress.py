"""Progress of a long command whose stderr is no terminal."""

from decodiloco.process.progress import progress, progress_lines


def test_long_work_prints_a_line_a_minute(capsys):
    now = [0.0]
    report = progress_lines("verifying", lambda: now[0])

    for now[0], done, total in [(59, 1, 9), (61, 1200, 4000), (120, 3, 9), (125, 2500, 0)]:
        report(done, total)

    printed = capsys.readouterr()
    assert printed.out == ""
    assert printed.err == "verifying: 1,200 of 4,000 after 61 s\nverifying: 2,500 after 125 s\n"


def test_a_command_without_a_terminal_gets_these_lines(capsys, monkeypatch):
    monkeypatch.setattr("decodiloco.process.progress.PROGRESS_LINE_SECONDS", 0)

    with progress("verifying") as report:
        report(1, 2)

    assert capsys.readouterr().err.startswith("verifying: 1 of 2 after ")


def test_short_work_prints_nothing(capsys):
    with progress("verifying") as report:
        report(1, 2)

    assert capsys.readouterr().err == ""
