"""Small steps that several tests share."""

import fcntl
import subprocess
from concurrent.futures import ProcessPoolExecutor

import harness

OLD_KERNEL = {"PANDO_FUSE_WITHOUT": "passthrough,direct-io-mmap,expire-only,prune,resend"}
LARGE = b"1" * 100_000

# A child closes the descriptors that it inherits, which commits their files. So commands are
# started by a process that is older than the files of any test.
_launcher = ProcessPoolExecutor(1)
_launcher.submit(subprocess.run, ["true"]).result()


def attempt(*words):
    return _launcher.submit(harness.attempt, *words).result()


def replace(mount):
    done = attempt("mount", "--replace", mount.point)
    assert done.returncode == 0, done.stderr + mount.output()


def errno_of(call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        return error.errno
    return None


def is_locked(path):
    with open(path) as file:
        return errno_of(fcntl.flock, file, fcntl.LOCK_EX | fcntl.LOCK_NB) is not None
