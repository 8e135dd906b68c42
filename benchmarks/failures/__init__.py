"""One script on eight machines that fail, straggle and are far apart: decodiloco beside peers.

`docs/explanation/reliability.md` has the settings and the results. The peers get this help:

- All have time-outs of a few seconds, batches by speed, and the rates that `search.py` has found.
- DDP sends float16 over the slow link.
- Elastic DDP forks its workers, repeats a failed rendezvous, and saves every step for free.
- Streaming DiLoCo sends float8, by our CPU version of its all-reduce, since its own needs a GPU. A
  slow replica may leave steps empty. A recovery moves only the global weights and their momentum.

PowerSGD's settings for the slow link are the best for 900 s, although it is cut off at 300 s. The
script alone keeps its rate of 8e-3, as we do; its loss at its best rate is 0.3 % lower.

The peers' scripts and what they import also run under torchft's older Python (`peers_python`).
"""
