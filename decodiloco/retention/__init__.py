"""Decides which of a run's blobs stay, and deletes the others.

    states       which merges can still be exported or forked, and which is the best
    inventory    the blobs on which those states rest
    plan         what a new horizon keeps: the one plan, of the leader and of `retain`
    deletion     the one function that deletes; it first has `read_back` repair what stays
    jobs         raising the horizon, sweeping below it, and deleting replaced versions
    checkpoints  deleting superseded checkpoints
    budget       the settings that hold a store within a budget, by the estimates of `store_size`
    lost_states  which states a damaged delta costs

When the horizon rises is part of the run's state machine (`decodiloco.protocol.horizon`), which
knows positions but no blobs.
"""
