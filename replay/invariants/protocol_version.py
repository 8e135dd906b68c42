"""The first protocol version, a run's `rules`, that has each behaviour which invariants check.

They repeat `decodiloco.protocol`'s table on purpose, so that a mistake there is detected.
"""

WITH_SMALL_WINDOW_GUARDS = 2  # one or two deltas are limited in length from the first merge on
WITH_ANY_LOSS = 2  # a loss that is not finite is no reason to refuse a delta
WITH_ONE_STRIKE_PER_STRETCH = 2
WITH_QUORUM_CHANGES = 2

WITH_BANDWIDTH_ADAPTATION = 3  # slow learners are not awaited, and may build on older versions
WITH_DISKS_AND_PATCHES = 3
WITH_SETTINGS_CHANGES = 3
WITH_STALENESS_WEIGHTS = 3

WITH_IDLE_TENSORS = 4  # gates, clipping and the radial rule allow for what was not trained
WITH_UNEQUAL_STEPS = 4  # clipping allows for the number of steps in a delta
WITH_UNEQUAL_DATA = 4  # the direction gate allows for learners with different data

WITH_SPEED_SHARES = 5
WITH_AGE_AWARE_DIRECTIONS = 5  # a stale delta is not left out for opposing fresh ones
WITH_HIDDEN_WORK = 5  # a window of idle deltas is compared with the history at full activity

WITH_REBUILT_VERSIONS = 6  # a merge stores only a patch; whole versions are stored now and then
WITH_IDLE_REFERENCES = 6  # in a window of idle deltas, each is compared with the others

WITH_MERGED_STEP_COUNTS = 7
