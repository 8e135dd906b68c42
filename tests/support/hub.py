"""A stand-in for the Hugging Face hub on 127.0.0.1, which counts what it sends and can be away."""

import io
import json
import threading
from bisect import bisect_right
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, unquote, urlsplit

from blake3 import blake3

COMMIT = "c" * 40
PAGE = 1000


class RepeatedFile(io.RawIOBase):
    """Holds equal writes once, so a file of gigabytes needs little memory. Read it by slices."""

    def __init__(self):
        self._starts, self._pieces, self._known = [0], [], {}

    def writable(self):
        return True

    def write(self, piece):
        piece = bytes(piece)
        self._pieces.append(self._known.setdefault(piece, piece))
        self._starts.append(self._starts[-1] + len(piece))
        return len(piece)

    def __len__(self):
        return self._starts[-1]

    def __getitem__(self, part):
        first = bisect_right(self._starts, part.start) - 1
        pieces = self._pieces[first : bisect_right(self._starts, part.stop)]
        return b"".join(pieces)[part.start - self._starts[first] :][: part.stop - part.start]


def parquet_of(groups, size_bytes):
    """A file that repeats these lists of texts as row groups until it has the size."""
    import pyarrow.parquet

    tables, file = [pyarrow.table({"text": each}) for each in groups], RepeatedFile()
    options = {"compression": "none", "use_dictionary": False, "write_statistics": False}
    with pyarrow.parquet.ParquetWriter(file, tables[0].schema, **options) as writer:
        for number in range(round(size_bytes / tables[0].nbytes)):
            writer.write_table(tables[number % len(tables)])
    return file


class Hub(ThreadingHTTPServer):
    """`repos` has the files of each name. Their content is served only at `COMMIT`."""

    def __init__(self, repos, home):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.repos, self.sent_bytes, self.downloads, self.refusals = repos, 0, 0, 0
        self.status = 200  # another one answers every request
        self.gated = set()
        self.lock = threading.Lock()
        self.environment = {
            "HF_ENDPOINT": f"http://127.0.0.1:{self.server_port}",
            "HF_HUB_OFFLINE": "0",
            "HF_HUB_DISABLE_TELEMETRY": "1",
            "HF_UPDATE_DOWNLOAD_COUNTS": "0",
            "HF_HOME": str(home / "hf"),
            "HF_TOKEN": "",
            "XDG_CACHE_HOME": str(home / "cache"),
            "NO_PROXY": "127.0.0.1",
        }


@contextmanager
def hub_with(repos, home):
    with Hub(repos, home) as hub:
        threading.Thread(target=hub.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield hub
        finally:
            hub.shutdown()


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        hub, url = self.server, urlsplit(self.path)
        form = parse_qs(self.rfile.read(int(self.headers.get("Content-Length", 0))).decode())
        if hub.status != 200:
            hub.refusals += 1
            return self.answer(hub.status, b"{}")
        parts = unquote(url.path).removeprefix("/api").split("/")[1:]
        parts = parts[parts[0] in ("datasets", "models") :]
        repo, (call, revision), path = "/".join(parts[:2]), [*parts[2:4], "", ""][:2], parts[4:]
        if (files := hub.repos.get(repo)) is None:
            return self.answer(404, b"{}", {"X-Error-Code": "RepoNotFound"})
        if call == "resolve":
            return self.send_file(repo, files.get("/".join(path)) if revision == COMMIT else None)
        if call == "tree":
            return self.send_tree(files, "/".join(path), parse_qs(url.query))
        if call == "paths-info":
            found = _entries(files)
            return self.send_json([found[each] for each in form["paths"] if each in found])
        siblings = [{"rfilename": name} for name in files]
        return self.send_json({"id": repo, "sha": COMMIT, "siblings": siblings})

    do_HEAD = do_POST = do_GET

    def send_file(self, repo, payload):
        if payload is None:
            return self.answer(404, b"{}", {"X-Error-Code": "EntryNotFound"})
        if repo in self.server.gated:
            return self.answer(401, b"{}", {"X-Error-Code": "GatedRepo"})
        if self.command == "HEAD":
            etag = blake3(self.path.encode()).hexdigest(20)
            headers = {"Content-Length": len(payload), "X-Repo-Commit": COMMIT, "ETag": etag}
            return self.answer(200, b"", headers)
        first, last = self.headers.get("Range", "bytes=0-")[6:].split("-")
        self.server.downloads += 1
        status = 206 if "Range" in self.headers else 200
        return self.answer(status, payload[int(first) : int(last or len(payload)) + 1])

    def send_tree(self, files, folder, query):
        prefix, is_deep = f"{folder}/".lstrip("/"), query["recursive"][0].lower() == "true"
        entries = [
            entry
            for name, entry in _entries(files).items()
            if name.startswith(prefix) and (is_deep or "/" not in name.removeprefix(prefix))
        ]
        if not entries:
            return self.answer(404, b"{}", {"X-Error-Code": "EntryNotFound"})
        stop = int(query.get("cursor", [0])[-1]) + PAGE
        link = f'<{self.server.environment["HF_ENDPOINT"]}{self.path}&cursor={stop}>; rel="next"'
        return self.send_json(entries[stop - PAGE : stop], {"Link": link} if entries[stop:] else {})

    def send_json(self, value, headers=()):
        self.answer(200, json.dumps(value).encode(), headers)

    def answer(self, status, body, headers=()):
        with self.server.lock:
            self.server.sent_bytes += len(body)
        with suppress(ConnectionError):  # its client was stopped
            self.send_response(status)
            for name, value in {"Content-Length": len(body), **dict(headers)}.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body * (self.command != "HEAD"))

    def log_message(self, *_):
        pass


def _entries(files):
    folders = {name[:at] for name in files for at, each in enumerate(name) if each == "/"}
    return {name: {"type": "directory", "path": name, "oid": "0"} for name in sorted(folders)} | {
        name: {"type": "file", "path": name, "size": len(files[name]), "oid": "0"} for name in files
    }
