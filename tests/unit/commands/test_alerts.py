"""Each alert fires on its condition and stays silent on a healthy run. Uses promtool."""

import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

ALERTS = Path(__file__).parents[3] / "deploy" / "grafana" / "alerts.yml"
RULES = yaml.safe_load(ALERTS.read_text(encoding="utf-8"))["groups"][0]["rules"]
NAMES = [rule["alert"] for rule in RULES]
PROMTOOL = shutil.which("promtool")

pytestmark = pytest.mark.skipif(
    PROMTOOL is None, reason="no promtool on the path (Debian's package prometheus has it)"
)

HEALTHY = {
    'decodiloco_closed{run="r"}': "0x60",
    'decodiloco_syncer_is_leader{run="r",syncer="s1"}': "1x60",
    'decodiloco_syncer_is_leader{run="r",syncer="s2"}': "0x60",
    'decodiloco_rounds_below_quorum{run="r"}': "1x60",
    'decodiloco_oldest_round_timestamp_seconds{run="r"}': "0+60x60",
    'decodiloco_tape_last_fact_timestamp_seconds{run="r"}': "0+60x60",
    'decodiloco_last_merge_timestamp_seconds{run="r"}': "0+60x60",
    'decodiloco_digests_differ{run="r",learner="a"}': "0x60",
    'decodiloco_stream_bytes{run="r",stream="TAPE_r"}': "800x60",
    'decodiloco_stream_bytes_max{run="r",stream="TAPE_r"}': "1000x60",
    'decodiloco_offers_total{run="r",learner="a"}': "0+100x60",
    'decodiloco_offers_refused_total{run="r",learner="a",reason="too old"}': "0+1x60",
    'decodiloco_offers_left_out_total{run="r",reason="not finite"}': "0+1x60",
    'decodiloco_learners{run="r",state="live"}': "4x60",
    'decodiloco_learners{run="r",state="quarantined"}': "0x60",
    'decodiloco_messages_refused_total{run="r",reason="unreadable"}': "3x60",
    'decodiloco_participation_ratio{run="r"}': "0.75x60",
    'decodiloco_fragment_version{run="r",fragment="0"}': "9x60",
    'decodiloco_fragment_version{run="r",fragment="1"}': "8x60",
    'decodiloco_tape_lag_facts{run="r",component="exporter"}': "10x60",
    'decodiloco_mergers{run="r"}': "2x60",
    'decodiloco_inbox_pending_messages{run="r",region="home"}': "10x60",
    'decodiloco_stream_replicas_behind{run="r",stream="TAPE_r"}': "0x60",
    'decodiloco_loss{run="r",learner="a"}': "3.5x60",
    'decodiloco_evaluation_loss{run="r"}': "3.5x60",
    'decodiloco_evaluation_loss_best{run="r"}': "3.4x60",
    'decodiloco_connected{run="r"}': "1x60",
    'decodiloco_stream_bytes{run="r",stream="IN_r_home"}': "800x60",  # it has no limit
    'decodiloco_disk_used_bytes{run="r",holds="log",disk="/data"}': "800x60",
    'decodiloco_disk_free_bytes{run="r",holds="log",disk="/data"}': "200x60",
    'decodiloco_problem{run="r",kind="store_full"}': "0x60",
    'up{job="decodiloco",instance="exporter:9464"}': "1x60",
}
"""One hour of a healthy run, one sample per minute."""

TRIGGERS = {
    "SyncerGone": {'decodiloco_syncer_is_leader{run="r",syncer="s1"}': "1x20 0x40"},
    "TwoLeaders": {'decodiloco_syncer_is_leader{run="r",syncer="s2"}': "0x20 1x40"},
    "QuorumNotMet": {'decodiloco_oldest_round_timestamp_seconds{run="r"}': "0+60x20 1200x40"},
    "TapeStalled": {'decodiloco_tape_last_fact_timestamp_seconds{run="r"}': "0+60x20 1200x40"},
    "NoMerge": {'decodiloco_last_merge_timestamp_seconds{run="r"}': "0+60x20 1200x40"},
    "DigestsDiffer": {'decodiloco_digests_differ{run="r",learner="a"}': "0x20 1x40"},
    "StreamNearlyFull": {'decodiloco_stream_bytes{run="r",stream="TAPE_r"}': "800x20 900x40"},
    "OffersRefused": {
        'decodiloco_offers_refused_total{run="r",learner="a",reason="too old"}': "0+1x20 20+10x40"
    },
    "OffersLeftOut": {
        'decodiloco_offers_left_out_total{run="r",reason="not finite"}': "0+1x20 20+10x40"
    },
    "LearnerQuarantined": {'decodiloco_learners{run="r",state="quarantined"}': "0x20 1x40"},
    "MessagesRefused": {
        'decodiloco_messages_refused_total{run="r",reason="unreadable"}': "3x20 3+1x40"
    },
    "LowParticipation": {'decodiloco_participation_ratio{run="r"}': "0.75x5 0.25x55"},
    "LowMergedShare": {'decodiloco_problem{run="r",kind="low_merged_share"}': "0x20 1x40"},
    "FragmentBehind": {'decodiloco_fragment_version{run="r",fragment="0"}': "9x20 13x40"},
    "FollowerBehind": {'decodiloco_tape_lag_facts{run="r",component="exporter"}': "10x20 5000x40"},
    "MergerGone": {'decodiloco_mergers{run="r"}': "2x20 1x40"},
    "InboxBehind": {'decodiloco_inbox_pending_messages{run="r",region="home"}': "10x20 5000x40"},
    "ReplicaBehind": {'decodiloco_stream_replicas_behind{run="r",stream="TAPE_r"}': "0x20 1x40"},
    "LossNotANumber": {'decodiloco_loss{run="r",learner="a"}': "3.5x20" + " NaN" * 40},
    "EvaluationWorse": {'decodiloco_evaluation_loss{run="r"}': "3.5x5 4x55"},
    "DiskNearlyFull": {'decodiloco_disk_free_bytes{run="r",holds="log",disk="/data"}': "200-3x60"},
    "NatsDiskUnwatched": {'decodiloco_disk_free_bytes{run="r",holds="log",disk="/data"}': "200x9"},
    "StoreFailing": {'decodiloco_problem{run="r",kind="store_full"}': "0x20 1x40"},
    "DuplicateLearnerId": {'decodiloco_problem{run="r",kind="duplicate_id"}': "0x20 1x40"},
    "ExporterBlind": {'decodiloco_connected{run="r"}': "1x20 0x40"},
    "ExporterGone": {'up{job="decodiloco",instance="exporter:9464"}': "1x20 0x40"},
}
"""For each alert, the series that must trigger it."""


def fired(folder: Path, changed: dict[str, str], minute: int) -> set[str]:
    """The alerts that fire at this minute: promtool reports them as unexpected."""
    series = [{"series": name, "values": values} for name, values in {**HEALTHY, **changed}.items()]
    expected = [{"eval_time": f"{minute}m", "alertname": name, "exp_alerts": []} for name in NAMES]
    file = folder / "test.yml"
    test = {"interval": "1m", "input_series": series, "alert_rule_test": expected}
    suite = {"rule_files": [str(ALERTS)], "evaluation_interval": "15s", "tests": [test]}
    file.write_text(yaml.safe_dump(suite), encoding="utf-8")
    done = subprocess.run(
        [PROMTOOL, "test", "rules", str(file)], capture_output=True, text=True, timeout=60
    )
    output = done.stdout + done.stderr
    found = {name for name in NAMES if f"alertname: {name}," in output}
    assert bool(found) == (done.returncode != 0), output
    return found


def test_nothing_fires_while_all_is_well(tmp_path):
    assert fired(tmp_path, {}, 50) == set()


@pytest.mark.parametrize("name", TRIGGERS)
def test_each_condition_fires_exactly_its_alert(name, tmp_path):
    assert fired(tmp_path, TRIGGERS[name], 50) == {name}


def test_repeated_quarantine_fires_even_after_the_learner_rejoins(tmp_path):
    lost = 'decodiloco_learners_lost_total{run="r",learner="d",reason="quarantined"}'
    assert fired(tmp_path, {lost: "1x40 2x20"}, 50) == {"LearnerQuarantined"}


def test_a_quick_merger_restart_fires_nothing(tmp_path):
    assert fired(tmp_path, {'decodiloco_mergers{run="r"}': "2x49 1x0 2x10"}, 50) == set()


def test_every_alert_is_tested():
    assert set(TRIGGERS) == set(NAMES)


def test_a_closed_run_fires_nothing(tmp_path):
    ended = {
        'decodiloco_closed{run="r"}': "0x20 1x40",
        'decodiloco_rounds_below_quorum{run="r"}': "1x20 0x40",
        'decodiloco_syncer_is_leader{run="r",syncer="s1"}': "1x20 0x40",
        'decodiloco_tape_last_fact_timestamp_seconds{run="r"}': "0+60x20 1200x40",
        'decodiloco_last_merge_timestamp_seconds{run="r"}': "0+60x20 1200x40",
        'decodiloco_mergers{run="r"}': "2x20 0x40",
    }
    assert fired(tmp_path, ended, 50) == set()
