"""One script under one schedule of failures, with decodiloco, elastic DDP and torchft."""
