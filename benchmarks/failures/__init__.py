"""One script on eight machines that fail, straggle and are far apart: decodiloco beside peers.

What `train.py` imports also runs under torchft's older Python (`systems.peers_python`).
"""
