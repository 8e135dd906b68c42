"""The script's position as a pure state machine: no torch, no clock and no run.

`fold(position, event)` gives the next `Position`. Plain loops, trainers and the script alone send
the same events; alone is the case of one learner that takes everything. Its laws:

1. A learner that takes all steps sees the epochs, steps and `every` of the script alone, whether
   its loop skips a batch, leaves an epoch early or accumulates.
2. A learner that takes fewer, joins late or restarts sees a part of that sequence, with the same
   meaning. One that needs more steps than the script has still counts in the script's steps.
   Nothing passes the end.
"""
