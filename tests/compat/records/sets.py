"""The two sets of records, and the two stages at which a program is asked to use them."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..deployment import Deployment

EARLY = "early"
LATE = "late"
SETS = (EARLY, LATE)
# Before and after `pando cluster upgrade`.
BEFORE = "before"
AFTER = "after"
STAGES = (BEFORE, AFTER)

# Facts that the storing program has chosen, such as keys and ids. They are saved as JSON.
Facts = dict[str, Any]


@dataclass(frozen=True)
class RecordSet:
    """Its directories are at the top of the tree, so they are spread over the shards."""

    deployment: Deployment
    label: str

    def name(self, purpose: str) -> str:
        return f"{self.label}-{purpose}"

    def path(self, purpose: str) -> Path:
        return self.deployment.point / self.name(purpose)

    def make_directory(self, purpose: str) -> Path:
        self.path(purpose).mkdir()
        return self.path(purpose)

    def run(self, *words: object) -> str:
        """Runs a verb that finds the cluster through a path."""
        return self.deployment.program.run(*words)

    def run_on_cluster(self, *words: object) -> str:
        return self.run(*words, *self.deployment.meta)


def address_of(deployment: Deployment) -> str:
    """For the verbs that take no `--data`."""
    if deployment.meta[0] != "--data":
        return deployment.meta[0]
    return str(deployment.ask_until_answered("status")["address"])
