"""Prints a tracker's values as JSON, read with its own package: `NAME FOLDER`.

It is a program because the packages read their environment when they are imported.
"""

import json
import subprocess
import sys
from pathlib import Path


def read_tensorboard(folder):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    events = EventAccumulator(str(folder), {"scalars": 0}).Reload()
    for name in events.Tags()["scalars"]:
        yield from ((name, each.step, each.value) for each in events.Scalars(name))


def read_trackio(folder):
    from trackio.sqlite_storage import SQLiteStorage

    assert SQLiteStorage.get_runs("decodiloco") == [folder.name]
    assert "outer.lr" in SQLiteStorage.get_run_config("decodiloco", folder.name)
    for row in SQLiteStorage.get_logs("decodiloco", folder.name):
        yield from ((name, row["step"], value) for name, value in row.items() if "/" in name)


def read_mlflow(folder):
    from mlflow import MlflowClient

    client = MlflowClient()
    [run] = client.search_runs([client.get_experiment_by_name("decodiloco").experiment_id])
    assert (run.info.run_name, run.info.status) == (folder.name, "FINISHED")
    assert "outer.lr" in run.data.params
    for name in run.data.metrics:
        history = client.get_metric_history(run.info.run_id, name)
        yield from ((name, each.step, each.value) for each in history)


def read_wandb(folder):
    [log] = folder.glob("wandb/offline-run-*/*.wandb")
    command = [sys.executable, "-m", "wandb", "leet", "inspect", "--json", log]
    for record in map(json.loads, subprocess.check_output(command).splitlines()):
        row = record.get("history", {}).get("item", {})
        yield from ((name, row["syncer_step"], value) for name, value in row.items() if "/" in name)


if __name__ == "__main__":
    print(json.dumps(list(globals()[f"read_{sys.argv[1]}"](Path(sys.argv[2])))))
