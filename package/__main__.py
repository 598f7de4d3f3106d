"""`./dev package`: packs PANDO_BIN, and prints the path of each package."""

import argparse
import os
import platform
import shutil
import sys
import tempfile
from pathlib import Path

from . import backend, contents
from .contents import write
from .image import chart, image
from .shell import output
from .wheel import LIBRARY, wheel_of_library

# That of RHEL 8, which PyTorch's wheels also ask for.
WHEEL_GLIBC = "2.28"


def files_below(root: Path) -> list[str]:
    return sorted(str(path.relative_to(root)) for path in root.rglob("*") if not path.is_dir())


def libraries(program: Path, scratch: Path) -> str:
    """The packages of the program's shared libraries, with the oldest versions that will do."""
    write(scratch / "debian/control", "")
    return output("dpkg-shlibdeps", "-O", program, cwd=scratch).strip().partition("=")[2]


def deb(program: Path, version: str, level: int, scratch: Path) -> Path:
    root = scratch / "deb"
    contents.fill(root, "usr", program)
    files = [name for name in files_below(root) if not (root / name).is_symlink()]
    architecture = output("dpkg", "--print-architecture").strip()
    control = contents.template("control", "usr").format(
        # A pre-release sorts before its release.
        version=version.replace("-", "~"),
        architecture=architecture,
        maintainer=os.environ.get("DEBEMAIL", "Pando maintainers <pando@localhost>"),
        size_kib=sum((root / name).stat().st_size for name in files) // 1024,
        libraries=libraries(program, scratch),
    )
    write(root / "DEBIAN/control", control)
    write(root / "DEBIAN/md5sums", output("md5sum", *files, cwd=root))
    write(root / "DEBIAN/conffiles", "".join(f"/etc/{n}\n" for n in files_below(root / "etc")))
    for name in ("postinst", "prerm", "postrm"):
        write(root / "DEBIAN" / name, contents.script(f"{name}.sh"), 0o755)
    result = scratch / f"pando_{version}_{architecture}.deb"
    output("dpkg-deb", "--root-owner-group", "-Zgzip", f"-z{level}", "--build", root, result)
    return result


def tarball(program: Path, version: str, level: int, scratch: Path) -> Path:
    top = scratch / f"pando-{version}-linux-{platform.machine()}"
    contents.fill(top, "usr/local", program)
    write(top / "FILES", "".join(f"{name}\n" for name in files_below(top)))
    write(top / "install.sh", contents.script("install.sh"), 0o755)
    write(top / "README", contents.template("README", "usr/local"))
    result = Path(f"{top}.tar.gz")
    options = ["--owner=root:0", "--group=root:0", "--sort=name", f"-Igzip -{level}"]
    output("tar", *options, "-cf", result, top.name, cwd=scratch)
    return result


def main() -> None:
    makers = {
        "deb": deb,
        "tarball": tarball,
        "wheel": wheel_of_library,
        "image": image,
        "chart": chart,
    }
    parser = argparse.ArgumentParser(
        prog="./dev package",
        description="Makes a .deb, a tarball, a wheel, a container image and a Helm chart of the "
        "release build, or of PANDO_BIN.",
    )
    usage = "where to put them (default: packages in the cache folder)"
    parser.add_argument("folder", nargs="?", type=Path, metavar="DIR", help=usage)
    parser.add_argument("--fast", action="store_true", help="compress less")
    usage = "make only this package; may be repeated"
    parser.add_argument("--only", action="append", choices=list(makers), help=usage)
    # `./dev package` gives this with the release build. PANDO_BIN has its module beside it.
    parser.add_argument("--build-module", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    folder = (args.folder or Path(os.environ["PANDO_CACHE"], "packages")).absolute()
    program = Path(os.environ["PANDO_BIN"]).absolute()
    # The program's help shows the values of its variables, which must not end up in man pages.
    for name in [name for name in os.environ if name.startswith("PANDO_")]:
        del os.environ[name]
    os.umask(0o022)
    version = output(program, "--version").split()[1]
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="pando-package-") as scratch:
        library = program.with_name(LIBRARY)
        kinds = dict.fromkeys(args.only or makers)
        if args.build_module and "wheel" in kinds:
            library = backend.build_library(WHEEL_GLIBC, Path(scratch))
        for kind in kinds:
            built = library if kind == "wheel" else program
            made = makers[kind](built, version, 1 if args.fast else 6, Path(scratch))
            print(shutil.move(made, folder / made.name))


if __name__ == "__main__":
    try:
        main()
    except OSError as error:
        sys.exit(str(error))
