"""Synthetic tapes: the production state machines, run on a simulated cluster without tensors.

`replay retrain` trains a real model on the schedule that such a tape records. Every fingerprint on
the tape starts with "synthetic".
"""
