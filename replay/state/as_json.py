"""The syncer's state as `replay state --json` prints it."""

from __future__ import annotations

from decodiloco.protocol.rounds import deltas_for_round
from decodiloco.protocol.state import FragmentVersion, Learner, PendingDelta, Round, RunState
from replay.state.rebuilt_state import StateAt
from streams.manifest import Manifest

Fields = dict[str, object]


def state_as_json(rebuilt: StateAt) -> Fields:
    """The run's state as `replay state --json` prints it.

    `snapshot` is there only if the replay began at one. `fence` is the number of the leader's term,
    and `vector_clock` has each learner's last merged step, by fragment.
    """
    state = rebuilt.run_state
    learners = [state.learners[name] for name in sorted(state.learners)]
    return {
        "position": rebuilt.position,
        "step": rebuilt.step,
        "tokens": rebuilt.tokens,
        "versions": list(rebuilt.versions),
        "digest": rebuilt.digest,
        **({"snapshot": rebuilt.begun.snapshot} if rebuilt.begun.snapshot else {}),
        "leader": state.leader,
        "fence": state.fence,
        "quorum": state.quorum,
        "fragments": [_fragment(version) for version in state.fragments],
        "learners": [_learner(learner) for learner in learners],
        "rounds": [_round(state, state.rounds[number]) for number in sorted(state.rounds)],
        "deltas": [_delta(delta) for delta in state.offers.values()],
        "vector_clock": {
            learner.id: [account.merged_step for account in learner.accounts]
            for learner in learners
        },
    }


def _fragment(version: FragmentVersion) -> Fields:
    return {
        "version": version.version,
        "parameters": _digest(version.parameters),
        "momentum": _digest(version.momentum),
        "residual": _digest(version.residual),
    }


def _learner(learner: Learner) -> Fields:
    """A learner for `--json`, with its applied versions and its tokens by outcome, by fragment."""
    return {
        "id": learner.id,
        "status": learner.status,
        "incarnation": learner.incarnation,
        "region": learner.region,
        "slot": learner.slot,
        "learner_step": learner.learner_step,
        "tokens_trained": learner.tokens_trained,
        "loss": learner.loss,
        "penalty_points": learner.marks,
        "versions": list(learner.adopted),
        "token_accounts": [learner.token_fates(index) for index in range(len(learner.accounts))],
    }


def _round(state: RunState, round_: Round) -> Fields:
    """An unmerged round for `--json`, with the tape positions of the deltas that it has."""
    answers = [delta.position for delta in deltas_for_round(state, round_)]
    return {
        "round": round_.number,
        "fragment": round_.fragment,
        "version": round_.version,
        "status": "collecting" if round_.is_open else "merging",
        "deltas": answers if round_.is_open else list(round_.offers),
    }


def _delta(offer: PendingDelta) -> Fields:
    return {
        "position": offer.position,
        "learner": offer.learner,
        "round": offer.round,
        "fragment": offer.fragment,
        "base_version": offer.base_version,
        "learner_step": offer.learner_step,
        "inner_steps": offer.inner_steps,
        "tokens": offer.tokens,
    }


def _digest(manifest: Manifest | None) -> str | None:
    return None if manifest is None else manifest.digest.hex()
