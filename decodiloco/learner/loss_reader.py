"""Reads the loss of a step without making the CPU wait for the device."""

from __future__ import annotations

from typing import Any

import torch

from decodiloco.fragments.part import local_tensor


class LossReader:
    """A loss on an accelerator is reported late: by one step, or more if the CPU is far ahead."""

    def __init__(self) -> None:
        self._newest: float | None = None
        self._copying: tuple[torch.Tensor, Any] | None = None

    def read(self, loss: float | torch.Tensor) -> float:
        """The newest loss that is known on the host."""
        if not isinstance(loss, torch.Tensor):
            return float(loss)
        loss = local_tensor(loss)
        return self.read_late(loss) if loss.device.type in ("cuda", "xpu") else float(loss)

    def read_late(self, loss: torch.Tensor) -> float:
        """Starts an asynchronous copy, and returns an earlier one. Only the first call waits."""
        if self._newest is None:
            self._newest = float(loss)
        if self._copying is not None:
            copy, copied = self._copying
            if not copied.query():
                return self._newest
            self._newest = float(copy)
        backend = torch.get_device_module(loss.device)
        copy, copied = loss.to("cpu", non_blocking=True, copy=True), backend.Event()
        copied.record(backend.current_stream(loss.device))
        self._copying = copy, copied
        return self._newest
