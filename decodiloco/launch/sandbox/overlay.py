"""A sandbox in which a command finds every file at its path, and can write wherever it could.

The command gets a mount namespace with a root of its own. There each folder of the real root is the
lower layer of an overlay file system, whose upper layer is temporary. Without root, that needs a
user namespace. An overlay does not show the mounts below its folder, so a folder that has some is
rebuilt from its entries.
"""

from __future__ import annotations

import ctypes
import os
import re
import shutil
import stat
import subprocess
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

KERNEL_FOLDERS = Path("/dev"), Path("/proc"), Path("/sys")
SHARED_MEMORY = Path("/dev/shm")
SYSTEM_FOLDERS = ("bin", "boot", "etc", "lib", "lib64", "run", "sbin", "snap", "usr", "var")
MOUNTS_MAX = 2000  # a machine that needs more gets the other sandbox
SEARCHED_FOLDERS_MAX = 2000  # of other users, for those below them that this user may write

# See unshare(2) and mount(2).
NEW_MOUNTS = 0x20000
NEW_USERS = 0x10000000
READ_ONLY = 0x1
REMOUNT = 0x20
BIND = 0x1000
RECURSIVE = 0x4000
PRIVATE = 0x40000
LOCKED_FLAGS = 0x2 | 0x4 | 0x8  # nosuid, nodev and noexec, which a user namespace cannot clear


class Mount(NamedTuple):
    """Shows `source` at its own path below the new root."""

    source: Path
    layer: Path | None = None  # with `upper` and `work`; None for a bind mount
    is_writable: bool = False  # of a bind mount


class Overlay:
    """A view of the whole file system whose changes are kept in `folder`.

    Writes below `writable` reach the real files.
    """

    def __init__(self, folder: Path, writable: Sequence[Path]) -> None:
        """Plans the mounts of a new root that shows the whole file system; `enter` makes them."""
        self.variables: dict[str, str] = {}
        self._folder = folder
        self._root = folder / "root"
        self._working_folder = Path.cwd()
        self._mount_points = {*_mount_points()}
        self._mounts: list[Mount] = []
        self._libc = ctypes.CDLL(None, use_errno=True)
        self._rebuild(Path("/"))
        # /dev stays writable, so a working folder in /dev/shm needs an overlay of its own.
        if self._working_folder.is_relative_to(SHARED_MEMORY):
            self._add_layer(Path(*self._working_folder.parts[: len(SHARED_MEMORY.parts) + 1]))
        self._mounts += [Mount(path, is_writable=True) for path in writable]
        self._rebuilt_mtimes_ns = {
            path: path.stat().st_mtime_ns for path in _files_below(self._root)
        }
        if os.geteuid() != 0:  # not root
            self._create_writable_folders()

    def enter(self) -> None:
        """Mounts the sandbox's file system, and makes it this process's root. Raises OSError.

        Call it in a new process, before its command. A folder that cannot get an overlay is bound
        read-only, unless it contains the working folder.
        """
        is_privileged = self._unshare()
        self._mount("none", Path("/"), RECURSIVE | PRIVATE)
        for mount in self._mounts:
            try:
                self._attach(mount, is_privileged)
            except OSError:
                if self._working_folder.is_relative_to(mount.source):
                    raise
                with suppress(OSError):  # some file systems cannot be a lower layer
                    self._attach(Mount(mount.source), is_privileged)
        os.chroot(self._root)
        os.chdir(self._working_folder)

    def original(self, path: Path) -> Path:
        """The user's path for one that the command has named."""
        return path

    def written(self) -> dict[Path, Path]:
        """By the user's path, each file that a command has written, and where it is kept."""
        files = {
            "/" / path.relative_to(self._root): path
            for path in _files_below(self._root)
            if self._rebuilt_mtimes_ns.get(path) != path.stat().st_mtime_ns
        }
        for mount in self._mounts:
            if mount.layer is not None:
                upper = mount.layer / "upper"
                files |= {
                    mount.source / path.relative_to(upper): path for path in _files_below(upper)
                }
        return files

    def _below_root(self, path: Path) -> Path:
        return self._root / path.relative_to("/")

    def _rebuild(self, folder: Path) -> None:
        """Recreates `folder` below the sandbox's root, entry by entry.

        If it may not be listed, at least the entry that leads to the working folder is added.
        """
        self._below_root(folder).mkdir(parents=True)
        with suppress(PermissionError):
            for entry in sorted(folder.iterdir()):
                if len(self._mounts) > MOUNTS_MAX:
                    raise OverflowError(f"{folder} needs too many mounts")
                with suppress(OSError):  # it has gone, or belongs to a server that is down
                    self._add(entry)
        if self._working_folder.is_relative_to(folder) and folder != self._working_folder:
            next_folder = Path(*self._working_folder.parts[: len(folder.parts) + 1])
            if not self._below_root(next_folder).exists():  # `folder` could not be listed
                self._add(next_folder)

    def _add(self, path: Path) -> None:
        """Gives the new root one entry: as a link, a copy, a bind mount or an overlay."""
        target = self._below_root(path)
        mode = path.lstat().st_mode
        if stat.S_ISLNK(mode):
            target.symlink_to(path.readlink())
        elif stat.S_ISREG(mode) and path.parent == self._working_folder:
            shutil.copy2(path, target)
        elif not stat.S_ISDIR(mode):
            target.touch()
            self._mounts.append(Mount(path))
        elif path in KERNEL_FOLDERS:
            target.mkdir()
            self._mounts.append(Mount(path, is_writable=True))
        elif any(path in point.parents for point in self._mount_points):
            # An overlay would hide the file systems that are mounted below this folder.
            self._rebuild(path)
        else:
            target.mkdir()
            self._add_layer(path)

    def _add_layer(self, source: Path) -> None:
        layer = self._folder / str(len(self._mounts))
        (layer / "upper").mkdir(parents=True)
        (layer / "work").mkdir()
        self._mounts.append(Mount(source, layer))

    def _create_writable_folders(self) -> None:
        """Creates each folder that this user may write in its overlay's upper (writable) layer.

        The kernel would copy a folder and its parents there at the first write. But in a user
        namespace it cannot copy a parent that belongs to another user.
        """
        layers = {mount.source: mount.layer for mount in self._mounts if mount.layer}
        searched = [path for path in layers if path.parts[1] not in SYSTEM_FOLDERS]
        for folder in (self._working_folder, Path.home(), *_writable_below(searched)):
            for source in layers.keys() & {*folder.parents}:
                upper = layers[source] / "upper" / folder.relative_to(source)
                if folder.is_dir():
                    upper.mkdir(parents=True, exist_ok=True)

    def _unshare(self) -> bool:
        """Moves this process to a mount namespace. Returns False if that took a user namespace."""
        if self._libc.unshare(NEW_MOUNTS) == 0:  # it succeeds only with privileges
            return True
        user = os.geteuid()
        group = os.getegid()
        _check(self._libc.unshare(NEW_USERS | NEW_MOUNTS))
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"{user} {user} 1")
        Path("/proc/self/gid_map").write_text(f"{group} {group} 1")
        return False

    def _attach(self, mount: Mount, is_privileged: bool) -> None:
        """Mounts an overlay, or binds its source, at that path below the new root."""
        target = self._below_root(mount.source)
        if mount.layer is not None:
            layers = mount.source, mount.layer / "upper", mount.layer / "work"
            # Commas, colons and backslashes have a meaning in mount options, so escape them.
            lower, upper, work = (re.sub(r"([,:\\])", r"\\\1", str(path)) for path in layers)
            # Without privileges, an overlay can keep its marks only in `user.` attributes.
            attributes = "redirect_dir=on" if is_privileged else "userxattr"
            options = f"lowerdir={lower},upperdir={upper},workdir={work},{attributes}"
            self._mount("overlay", target, 0, options)
            return
        self._mount(str(mount.source), target, BIND | RECURSIVE)
        if not mount.is_writable:
            # A bind mount becomes read-only by a remount, which must repeat its locked flags.
            locked = os.statvfs(target).f_flag & LOCKED_FLAGS
            self._mount("none", target, REMOUNT | BIND | READ_ONLY | locked)

    def _mount(self, source: str, target: Path, flags: int, options: str = "") -> None:
        paths = os.fsencode(source), os.fsencode(target)
        _check(self._libc.mount(*paths, b"overlay", ctypes.c_ulong(flags), os.fsencode(options)))


def open_overlay(folder: Path, writable: Sequence[Path]) -> Overlay | None:
    """Builds an overlay, and tries it out.

    None if this system does not allow one, or the working folder would not be writable in it.
    """
    if os.uname().sysname != "Linux":
        return None
    is_root = os.geteuid() == 0
    if not (is_root or _is_own(Path.cwd())):
        return None
    try:
        overlay = Overlay(folder, writable)
        subprocess.run(["true"], preexec_fn=overlay.enter, check=True)
    except OSError, OverflowError, subprocess.SubprocessError:
        return None
    return overlay


def _check(status: int) -> None:
    """Raises OSError for a system call that has failed."""
    if status:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))


def _mount_points() -> Iterator[Path]:
    for line in Path("/proc/self/mountinfo").read_bytes().splitlines():
        escaped = line.split()[4]  # see proc_pid_mountinfo(5); a space is written as \040
        path = re.sub(rb"\\([0-7]{3})", lambda found: bytes([int(found[1], 8)]), escaped)
        yield Path(os.fsdecode(path))


def _is_own(path: Path) -> bool:
    status = path.stat()
    return (status.st_uid, status.st_gid) == (os.geteuid(), os.getegid())


def _writable_below(tops: Sequence[Path]) -> Iterator[Path]:
    """Yields the folders that this user may write, searching breadth first from `tops`.

    It descends only into folders of other users, and gives up after a fixed number of folders.
    """
    queue = deque(tops)
    for _ in range(SEARCHED_FOLDERS_MAX):
        if not queue:
            return
        folder = queue.popleft()
        if os.access(folder, os.W_OK):
            yield folder
        with suppress(OSError), os.scandir(folder) as entries:
            for _, entry in zip(range(SEARCHED_FOLDERS_MAX), entries, strict=False):
                if entry.is_dir(follow_symlinks=False) and not _is_own(folder):
                    queue.append(Path(entry.path))


def _files_below(folder: Path) -> Iterator[Path]:
    """The regular files below a folder. An upper layer marks a deleted file by a device."""
    for parent, _, names in folder.walk():
        paths = (parent / name for name in names)
        yield from (path for path in paths if path.is_file(follow_symlinks=False))
