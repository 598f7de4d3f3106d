"""usage: ./dev gateway COMMAND

  test [NAME...]     the gateway's own tests, with boto3
  suite DIR [ARGS]   the applicable cases of the checkout of ceph/s3-tests in DIR
  clients [NAME...]  files there and back with awscli, rclone, s5cmd, s3fs, pyarrow and others
  bench [--help]     speed and memory, beside a mount, s3s-fs and SeaweedFS

Each installs what it needs into the cache, once. `clients` and `bench` need micromamba.
"""

import hashlib
import os
import subprocess
import sys
from pathlib import Path

BOTO = ["boto3==1.45.8", "botocore==1.45.8"]
PACKAGES = {
    "test": BOTO,
    "bench": BOTO,
    "suite": [*BOTO, *"PyYAML munch gevent isodate requests pytz httplib2 lxml pytest".split()],  # noqa: SIM905
    # s3fs needs an older botocore. The connector's client is the part that needs no torch.
    "clients": [
        "aiobotocore==3.10.0",
        "boto3>=1.43.115,<1.43.118",
        "s3fs==2026.9.0",
        "pyarrow==27.0.0",
        "s3torchconnectorclient==1.5.0",
    ],
}
PROGRAMS = ["awscli", "seaweedfs", "rclone", "s5cmd"]


def install(cache: Path, command: str) -> Path:
    """Returns the folder with the programs of an environment."""
    packages = PACKAGES[command]
    folder = cache / hashlib.sha256(" ".join(packages).encode()).hexdigest()[:16]
    if not (folder / "installed").exists():
        subprocess.run([sys.executable, "-m", "venv", "--clear", folder], check=True)
        pip = [str(folder / "bin/pip"), "install", "--quiet", "--disable-pip-version-check"]
        subprocess.run([*pip, *packages], check=True)
        (folder / "installed").touch()
    if command in ("clients", "bench") and not (cache / "programs/bin/s5cmd").exists():
        create = ["micromamba", "create", "-qy", "-p", str(cache / "programs"), "-c", "conda-forge"]
        subprocess.run([*create, *PROGRAMS], check=True)
    return folder / "bin"


def main(command: str = "", *arguments: str) -> int:
    if command not in PACKAGES:
        print(__doc__)
        return 0 if command in ("-h", "--help") else 2
    cache = Path(os.environ["PANDO_CACHE"])
    programs = install(cache / "gateway", command)
    path = [programs, cache / "gateway/programs/bin", cache / "tools/bin", os.environ["PATH"]]
    # The clients must neither use the caller's credentials nor ask a cloud for some.
    variables = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    variables.update(PATH=":".join(map(str, path)), AWS_EC2_METADATA_DISABLED="true")
    variables.update(AWS_CONFIG_FILE=os.devnull, AWS_SHARED_CREDENTIALS_FILE=os.devnull)
    module = [f"gateway.{command}", *arguments]
    if command == "test":
        names = arguments or sorted(file.stem for file in Path(__file__).parent.glob("test_*.py"))
        module = ["unittest", *(f"gateway.{name}" for name in names)]
    # Other people's programs get a network that has only loopback, and all ports free.
    private = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    run = [*(private if command != "test" else []), str(programs / "python"), "-BP", "-m", *module]
    return subprocess.run(run, env=variables, check=False).returncode


sys.exit(main(*sys.argv[1:]))
