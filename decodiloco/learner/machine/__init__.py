"""The learner's state machine: events in, commands out. Every file here is pure.

Read `state` first. `fold` applies an input to it; `commands` and `outbox` derive what to do and
what to send next. `decodiloco.learner.core` carries out the commands on the tensors.
"""
