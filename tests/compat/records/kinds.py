"""All kinds of records together: the order of writing them, and the order of checking them."""

from harness.waiting import expect, retry

from ..deployment import Deployment
from . import buckets, imported, notes, projects, repacked, settings, snapshot_owner, unfinished
from .sets import AFTER, SETS, Facts, RecordSet

# The directories that the manifests leave out. They change after the last manifest, or must not be
# read, or are slow by their limit.
NOT_IN_MANIFESTS = tuple(
    f"{label}-{purpose}"
    for label in SETS
    for purpose in ("source", "target", "purged", "read", "limited", "delegated")
)


def write(records: RecordSet) -> Facts:
    """Writes a set, except for the work that `begin_work` starts."""
    projects.write(records)
    unfinished.write(records)
    imported.write(records)
    repacked.write(records)
    snapshot_owner.write(records)
    return buckets.write(records) | notes.write(records)


def begin_work(records: RecordSet) -> None:
    """The servers must be stopped or killed right after this."""
    projects.reserve_inodes(records)
    unfinished.begin(records)


def _sets(deployment: Deployment) -> list[RecordSet]:
    return [RecordSet(deployment, label) for label in SETS]


def resume_work(deployment: Deployment) -> None:
    """Once for each copy of the data, before the other checks."""
    for records in _sets(deployment):
        unfinished.repeat_pending_rename(records)


def check_unchanged(deployment: Deployment, facts: Facts) -> None:
    settings.check(deployment, facts["settings"])
    for records in _sets(deployment):
        notes.check(records, facts[records.label])


def use(deployment: Deployment, facts: Facts, stage: str) -> None:
    """Uses each record. A stage can be run once on a copy of the data."""
    with buckets.gateway(deployment):
        for records in _sets(deployment):
            buckets.check_keys_and_objects(records, facts[records.label])
            buckets.complete_upload(records, facts[records.label], stage)
    for records in _sets(deployment):
        projects.check_enforced(records)
        imported.check(records)
        if stage == AFTER:
            projects.check_tenant_mount(records)
            snapshot_owner.delete(records)


def is_changed_by_use(path: str) -> bool:
    """The bucket of the uploads, and the directories in which files test a quota."""
    label, _, rest = path.partition("-")
    is_changed = rest in ("tenant", "quota/inner") or rest.startswith("bucket-of-root")
    return label in SETS and is_changed


def check_work_finished(deployment: Deployment) -> None:
    """A purge and a reservation can wait for the session of a dead mount to end."""
    for records in _sets(deployment):
        unfinished.check_finished(records)
        projects.check_reservation_ended(records)

    def attempt() -> None:
        report = deployment.ask("quota check")
        expect(report["clean"], report)

    retry("usage that equals a count of the files", attempt)
