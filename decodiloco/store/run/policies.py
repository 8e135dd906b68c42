"""AWS IAM policies that give each role the minimum access to the object store.

Blobs are never overwritten, so the bucket policy requires conditional puts. Only the operator and
the syncer, which applies retention, may delete a run's blobs. A stolen syncer key can therefore
delete all of a run except its opening and its archive.
"""

from __future__ import annotations

from typing import Any

from decodiloco.store.keys import prefixes_of
from streams.access.permissions import Identity

READ = ["s3:GetObject"]
LIST_UPLOADS = ["s3:List*"]  # SeaweedFS rejects AWS's names for listing uploads and their parts
ABORT = ["s3:AbortMultipartUpload", *LIST_UPLOADS]
WRITE = ["s3:PutObject", "s3:AbortMultipartUpload"]
DELETE = ["s3:DeleteObject"]
DELETABLE_KINDS = ("delta", "global", "outer", "report", "checkpoint", "buffers", "snapshot")


def policy_of(identity: Identity, bucket: str, folder: str = "") -> dict[str, Any]:
    """The policy of an identity for the bucket and folder in the store's URL.

    Without `s3:ListBucket`, S3 answers "denied" for a missing blob. Listing reveals only keys,
    which can be derived from the tape anyway.
    """
    reads, writes = _readable_and_writable(identity)
    arn = f"arn:aws:s3:::{bucket}"
    root = f"{arn}/{folder}/" if folder else f"{arn}/"
    statements: list[dict[str, Any]] = [
        {"Effect": "Allow", "Action": ["s3:ListBucket"], "Resource": [arn]},
        {"Effect": "Allow", "Action": READ, "Resource": [f"{root}{prefix}*" for prefix in reads]},
    ]
    if writes:
        writable = [f"{root}{prefix}*" for prefix in writes]
        statements.append({"Effect": "Allow", "Action": WRITE, "Resource": writable})
        statements.append({"Effect": "Allow", "Action": LIST_UPLOADS, "Resource": [arn]})
    deletes = _deletable_prefixes(identity)
    if deletes:
        deletable = [f"{root}{prefix}*" for prefix in deletes]
        statements.append({"Effect": "Allow", "Action": ABORT, "Resource": deletable})
        statements.append({"Effect": "Allow", "Action": DELETE, "Resource": deletable})
    return {"Version": "2012-10-17", "Statement": statements}


def deny_overwrites(bucket: str, folder: str = "") -> dict[str, Any]:
    """A bucket policy that makes AWS reject every unconditional put."""
    root = f"arn:aws:s3:::{bucket}/{folder}/*" if folder else f"arn:aws:s3:::{bucket}/*"
    return {
        "Version": "2012-10-17",
        "Statement": [
            {
                "Effect": "Deny",
                "Principal": "*",
                "Action": "s3:PutObject",
                "Resource": root,
                "Condition": {
                    "Null": {"s3:if-none-match": "true"},
                    "Bool": {"s3:ObjectCreationOperation": "true"},
                },
            }
        ],
    }


def doctor_prefix(run: str, identity: Identity | None) -> str:
    """Where `doctor` puts its blobs. A learner has a prefix of its own, and may delete in it."""
    own = f"{identity.id}/" if identity and identity.role == "learner" else ""
    return prefixes_of(run)["doctor"] + own


def writable_prefixes(identity: Identity) -> tuple[str, ...]:
    """Where an identity may store blobs. Those of a learner are its alone."""
    _, writable = _readable_and_writable(identity)
    return writable


def _deletable_prefixes(identity: Identity) -> tuple[str, ...]:
    """The prefixes in which a role may delete. The operator's empty prefix matches everything."""
    prefixes = prefixes_of(identity.run)
    match identity.role:
        case "syncer":
            return tuple(prefixes[kind] for kind in DELETABLE_KINDS)
        case "operator":
            return ("",)
        case "learner":
            return (doctor_prefix(identity.run, identity),)
        case _:
            return ()


def _readable_and_writable(identity: Identity) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """The key prefixes that a role may read, and those that it may write.

    `prefixes` has one for each kind of blob, and "run" for all of them. Below its `doctor` prefix,
    a learner tests its access with `decodiloco doctor`.
    """
    prefixes = prefixes_of(identity.run)
    match identity.role:
        case "learner":
            written = ("delta", "checkpoint", "buffers")
            own = {kind: f"{prefixes[kind]}{identity.id}/" for kind in written}
            # A joining learner may take its optimizer state from another learner's checkpoint.
            # It may not write tokens: one stolen key could choose what all learners train on.
            shared = ("opening", "model", "tokens", "global", "checkpoint", "buffers")
            doctor = doctor_prefix(identity.run, identity)
            readable = (*(prefixes[kind] for kind in shared), own["delta"], doctor)
            return readable, (*own.values(), doctor)
        case "evaluator":  # its key also serves `export`
            read = ("opening", "model", "global", "report", "buffers", "snapshot")
            return tuple(prefixes[kind] for kind in read), ()
        case "viewer":
            return (prefixes["run"],), ()
        case "merger":
            merged = (prefixes["global"], prefixes["outer"], prefixes["report"])
            return (prefixes["delta"], *merged), merged
        case "syncer":
            kinds = ("global", "outer", "report", "snapshot", "archive")
            return (prefixes["run"],), tuple(prefixes[kind] for kind in kinds)
        case "operator":
            return (prefixes["run"],), (prefixes["run"],)
        case "leaf":
            raise AssertionError("a NATS server has no policy")
