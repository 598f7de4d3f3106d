"""The settings of a cluster as its verbs show them, and their comparison with stored answers."""

from collections.abc import Iterable, Iterator
from typing import Any

from ..deployment import Deployment
from ..jobs import require
from . import volumes
from .sets import Facts
from .unfinished import is_moved_tree

VERBS = ("quota list", "qos list", "tenant list", "s3 key list", "cert revoked", "cluster set")
# These keys follow the files and the background work. `pando quota check` verifies the usage.
NOT_SETTINGS = {"used", "counting", "moving"}


def read(deployment: Deployment, verbs: Iterable[str] = VERBS) -> Facts:
    answers = {verb: _without_usage(deployment.ask_until_answered(verb)) for verb in verbs}
    quotas = answers["quota list"]["quotas"]
    quotas[:] = [quota for quota in quotas if not _is_temporary(quota["directory"])]
    return answers


def _is_temporary(directory: str | None) -> bool:
    """The check of the volumes compares their quotas, and then deletes them."""
    if directory is None:
        return True
    return is_moved_tree(directory) or directory.startswith(f"/{volumes.DIRECTORY}/")


def _without_usage(value: Any) -> Any:
    if isinstance(value, list):
        return [_without_usage(each) for each in value]
    if isinstance(value, dict):
        return {key: _without_usage(each) for key, each in value.items() if key not in NOT_SETTINGS}
    return value


def differences(stored: Any, found: Any, path: str = "") -> Iterator[str]:
    """Keys that only `found` has are no difference."""
    if isinstance(stored, dict) and isinstance(found, dict):
        for key, value in stored.items():
            if key in found:
                yield from differences(value, found[key], f"{path}.{key}")
            else:
                yield f"{path}.{key} is missing"
    elif isinstance(stored, list) and isinstance(found, list) and len(stored) == len(found):
        for index, value in enumerate(stored):
            yield from differences(value, found[index], f"{path}[{index}]")
    elif stored != found:
        yield f"{path} is {found} instead of {stored}"


def check(deployment: Deployment, stored: Facts) -> None:
    wrong = list(differences(stored, read(deployment, stored)))
    require(not wrong, f"the settings differ: {'; '.join(wrong)}")
