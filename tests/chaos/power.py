"""Simulates a power cut with an ext4 file system in an image file.

Writes stay in the page cache and reach the image only when they are synced, so a copy of the image
holds what a power cut would leave.
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

SIZE_MIB = 96


class CutDisk:
    """A small mounted disk, as a context manager. Skips the test if it cannot be mounted."""

    def __init__(self, folder: Path) -> None:
        self.mount_point = folder / "disk"
        self.mount_point.mkdir(parents=True)
        self._image, self._saved = folder / "disk.img", folder / "left.img"
        with self._image.open("wb") as image:
            image.truncate(SIZE_MIB << 20)
        try:
            _run("mkfs.ext4", "-q", "-F", str(self._image))
            self._mount(self._image)
        except OSError as error:
            pytest.skip(f"a power cut needs {error.filename}: {error.strerror}")
        except subprocess.CalledProcessError as error:
            pytest.skip(f"a power cut needs root and loop devices: {error.stderr.strip()}")

    def __enter__(self) -> CutDisk:
        return self

    def __exit__(self, *_: object) -> None:
        _run("umount", str(self.mount_point))

    def cut(self) -> None:
        """Saves what is on the disk. No process may be writing."""
        shutil.copyfile(self._image, self._saved)

    def restore_power(self) -> None:
        """Mounts the saved image instead of the disk. No file on the disk may be open."""
        _run("umount", str(self.mount_point))
        self._mount(self._saved)

    def _mount(self, image: Path) -> None:
        _run("mount", "-o", "loop", str(image), str(self.mount_point))


def _run(*command: str) -> None:
    subprocess.run(command, check=True, capture_output=True, text=True, timeout=60)
