"""The container image as an OCI archive, and the Helm chart. Neither needs Docker or Helm.

Invariant: the same files give the same bytes, because all dates are fixed.
"""

import gzip
import hashlib
import io
import json
import re
import shutil
import sys
import tarfile
from pathlib import Path

from . import contents
from .contents import write
from .shell import CHECKOUT, output

CHART = CHECKOUT / "package/chart"
CA_CERTIFICATES = "usr/share/ca-certificates/mozilla"
# Debian's names of architectures that OCI spells differently.
ARCHITECTURES = {"ppc64el": "ppc64le", "armhf": "arm", "i386": "386"}
MEDIA_TYPE = "application/vnd.oci.image"
USER_ID = 7420


def image(program: Path, version: str, level: int, scratch: Path) -> Path:
    root = scratch / "image"
    add_system(root, [program])
    output("strip", "--strip-debug", "-o", root / "usr/bin/pando", program)
    (root / "usr/bin/pando").chmod(0o755)
    contents.add_licenses(root / "usr/share/doc/pando")
    result = scratch / f"pando-{version}-{architecture()}.oci.tar"
    labels = {"title": "Pando", "version": version, "licenses": "Apache-2.0"}
    archive(root, f"pando:{version}", ["/usr/bin/pando"], labels, level, result)
    return result


def chart(_program: Path, version: str, level: int, scratch: Path) -> Path:
    root = scratch / "chart"
    shutil.copytree(CHART, root / "pando")
    shutil.copyfile(CHECKOUT / "LICENSE", root / "pando/LICENSE")
    description = root / "pando/Chart.yaml"
    if f"\nversion: {version}\nappVersion: {version}\n" not in description.read_text():
        sys.exit(f"{CHART}/Chart.yaml is not of version {version}; change both of its versions")
    result = scratch / f"pando-{version}.tgz"
    # Helm refuses entries for folders.
    result.write_bytes(gzip.compress(tar_of(root, with_folders=False), level, mtime=0))
    return result


def architecture() -> str:
    name = output("dpkg", "--print-architecture").strip()
    return ARCHITECTURES.get(name, name)


def add_system(root: Path, programs: list[Path]) -> None:
    """A shell for probes and operators, the libraries of `programs`, and the public CAs."""
    busybox = Path(shutil.which("busybox") or sys.exit("an image needs the package busybox"))
    for folder in ("usr/bin", "etc/ssl/certs", "tmp", "var/lib/pando"):
        (root / folder).mkdir(parents=True)
    (root / "tmp").chmod(0o1777)
    (root / "bin").symlink_to("usr/bin")
    shutil.copy(busybox, root / "usr/bin")
    for applet in set(output(busybox, "--list").split()) - {"busybox"}:
        (root / "usr/bin" / applet).symlink_to("busybox")

    libraries = {path for program in [busybox, *programs] for path in libraries_of(program)}
    for library in libraries:
        copy = root / library.relative_to("/")
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(library, copy)
    # The machine's own bundle may hold private CAs.
    public = sorted(Path("/", CA_CERTIFICATES).glob("*.crt"))
    if not public:
        sys.exit("an image needs the package ca-certificates")
    bundle = "".join(path.read_text().strip() + "\n" for path in public)
    write(root / "etc/ssl/certs/ca-certificates.crt", bundle)
    users = f"root:x:0:0::/root:/bin/sh\npando:x:{USER_ID}:{USER_ID}::/var/lib/pando:/bin/sh\n"
    write(root / "etc/passwd", users)
    write(root / "etc/group", f"root:x:0:\npando:x:{USER_ID}:\n")
    write(root / "etc/nsswitch.conf", "hosts: files dns\n")
    add_package_records(root, [busybox, *libraries, public[0]])


def libraries_of(program: Path) -> list[Path]:
    if b"/ld-linux" not in program.read_bytes()[:4096]:
        return []
    return [Path(path) for path in re.findall(r"(/\S+) \(0x", output("ldd", program))]


def add_package_records(root: Path, files: list[Path]) -> None:
    """The version and the licence of each Debian package, where scanners look for them."""
    for package in {package_of(file) for file in files}:
        fields = ["Package", "Version", "Architecture"]
        lines = [f"{field}: ${{{field}}}\n" for field in fields] + ["Source: ${source:Package}\n"]
        name = package.partition(":")[0]
        write(
            root / "var/lib/dpkg/status.d" / name,
            output("dpkg-query", "-Wf", "".join(lines), package),
        )
        notice = Path("usr/share/doc", name, "copyright")
        write(root / notice, Path("/", notice).read_text())
    shutil.copytree("/usr/share/common-licenses", root / "usr/share/common-licenses", symlinks=True)
    write(root / "etc/os-release", Path("/etc/os-release").read_text())


def package_of(file: Path) -> str:
    # The package may know the file with or without /usr in front.
    real = file.resolve()
    pattern = "*" + str(real).removeprefix("/usr")
    return output("dpkg-query", "--search", pattern).splitlines()[-1].partition(": ")[0]


def tar_of(root: Path, *, with_folders: bool = True) -> bytes:
    def as_root(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.uid = entry.gid = entry.mtime = 0
        entry.uname = entry.gname = ""
        if entry.isfile():
            entry.mode = 0o755 if entry.mode & 0o100 else 0o644
        return entry

    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        for path in sorted(root.rglob("*")):
            if with_folders or not path.is_dir():
                tar.add(path, str(path.relative_to(root)), recursive=False, filter=as_root)
    return packed.getvalue()


def archive(
    root: Path, name: str, entrypoint: list[str], labels: dict[str, str], level: int, result: Path
) -> None:
    """Packs a folder as an image of one layer. `name` is like `pando:0.3.0`."""
    layout = root.with_name(f"{root.name}-layout")

    def add_blob(kind: str, content: bytes) -> dict[str, object]:
        digest = hashlib.sha256(content).hexdigest()
        (layout / "blobs/sha256").mkdir(parents=True, exist_ok=True)
        (layout / "blobs/sha256" / digest).write_bytes(content)
        return {
            "mediaType": f"{MEDIA_TYPE}.{kind}",
            "digest": f"sha256:{digest}",
            "size": len(content),
        }

    def path_of(blob: dict[str, object]) -> str:
        return "blobs/" + str(blob["digest"]).replace(":", "/")

    files = tar_of(root)
    layer = add_blob("layer.v1.tar+gzip", gzip.compress(files, level, mtime=0))
    platform = {"architecture": architecture(), "os": "linux"}
    settings = {
        "Entrypoint": entrypoint,
        "Env": ["PATH=/usr/bin"],
        "Labels": {f"org.opencontainers.image.{key}": value for key, value in labels.items()},
    }
    rootfs = {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(files).hexdigest()}"]}
    description = {
        **platform,
        "created": "1970-01-01T00:00:00Z",
        "config": settings,
        "rootfs": rootfs,
    }
    config = add_blob("config.v1+json", json.dumps(description).encode())
    parts = {"mediaType": f"{MEDIA_TYPE}.manifest.v1+json", "config": config, "layers": [layer]}
    manifest = add_blob("manifest.v1+json", json.dumps({"schemaVersion": 2, **parts}).encode())
    # containerd takes the name as it is, and the kubelet asks for the long form of a short name.
    manifest["annotations"] = {
        "io.containerd.image.name": name if "/" in name else f"docker.io/library/{name}",
        "org.opencontainers.image.ref.name": name.rpartition(":")[2],
    }
    manifest["platform"] = platform
    write(layout / "index.json", json.dumps({"schemaVersion": 2, "manifests": [manifest]}))
    write(layout / "oci-layout", json.dumps({"imageLayoutVersion": "1.0.0"}))
    # `docker load` reads this file instead of the index.
    for_docker = {"Config": path_of(config), "RepoTags": [name], "Layers": [path_of(layer)]}
    write(layout / "manifest.json", json.dumps([for_docker]))
    result.write_bytes(tar_of(layout))
