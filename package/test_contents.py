"""Packs PANDO_BIN and checks the contents. `./dev test package-install` installs them."""

import gzip
import hashlib
import json
import re
import sys
import tarfile
import tempfile
import tomllib
import unittest
from pathlib import Path

from . import licenses
from .shell import output


class Contents(unittest.TestCase):
    deb: str
    tarball: str
    # The unpacked packages by their prefixes.
    roots: dict[str, Path]

    @classmethod
    def setUpClass(cls) -> None:
        scratch = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        # Neither the builder's umask nor its settings may show in the packages.
        builder = ["sh", "-c", 'umask 077; PANDO_TLS=/of/the/builder exec "$@"', "sh"]
        made = output(*builder, sys.executable, "-Bm", "package", "--fast", scratch)
        cls.deb, cls.tarball, _, cls.image, cls.chart = made.splitlines()
        output("dpkg-deb", "--raw-extract", cls.deb, scratch / "deb")
        output("tar", "-xf", cls.tarball, "-C", scratch)
        cls.roots = {"usr": scratch / "deb", "usr/local": Path(cls.tarball.removesuffix(".tar.gz"))}

    def test_units_and_mount_helpers_call_the_packed_program(self) -> None:
        for prefix, root in self.roots.items():
            program = root / prefix / "bin/pando"
            for helper in ("mount.pando", "mount.fuse.pando"):
                self.assertTrue((root / "usr/sbin" / helper).samefile(program))
            for unit in ("pando-server.service", "pando-s3.service", "pando-mount@.service"):
                text = (root / prefix / "lib/systemd/system" / unit).read_text()
                path, *arguments = re.findall("ExecStart=(.*)", text)[0].split()
                self.assertEqual(path, f"/{prefix}/bin/pando")
                # The program refuses an unknown flag before it reads --help, so this checks the
                # flags.
                output(program, *arguments, "--help")

    def test_example_mount_fits_the_program_and_the_example_server(self) -> None:
        root = self.roots["usr"]
        text = (root / "etc/pando/server.toml").read_text()
        server = tomllib.loads(text.replace("#listen =", "listen ="))
        # The installation makes these two folders.
        self.assertEqual(Path(server["data"]).parent, Path("/var/lib/pando"))
        self.assertEqual(server["object_store"], "file:///var/lib/pando/objects")
        mount = (root / "etc/pando/mounts/local.conf").read_text()
        self.assertIn(f"PANDO_META={server['listen']}\n", mount)
        known = re.findall(r"PANDO_\w+", output(root / "usr/bin/pando", "help", "mount"))
        self.assertLessEqual(set(re.findall(r"PANDO_\w+", mount)), set(known))

    def test_gateway_has_example_settings_that_fit_the_program(self):
        for root in self.roots.values():
            settings = (root / "etc/pando/s3.conf").read_text()
            self.assertNotIn("@PREFIX@", settings)
        root = self.roots["usr"]
        known = re.findall(r"PANDO_\w+", output(root / "usr/bin/pando", "help", "s3"))
        self.assertLessEqual(set(re.findall(r"PANDO_\w+", settings)), set(known))
        self.assertIn("/etc/pando/s3.conf", (root / "DEBIAN/conffiles").read_text().split())

    def test_files_for_prometheus_grafana_and_slurm_are_where_the_manual_says(self):
        for prefix, root in self.roots.items():
            share = root / prefix / "share/pando"
            for name in ("alerts.yml", "cluster.json", "mounts.json"):
                self.assertIn("pando_", (share / "monitoring" / name).read_text())
            for name in ("health-check", "prolog", "epilog"):
                self.assertEqual((share / f"slurm/{name}.sh").stat().st_mode & 0o777, 0o755)
            self.assertIn("MOUNTS", (root / "etc/pando/slurm.conf").read_text())

    def test_tarball_has_a_readme_that_is_not_installed(self):
        root = self.roots["usr/local"]
        self.assertIn("install.sh", (root / "README").read_text())
        self.assertNotIn("README", (root / "FILES").read_text().split())

    def test_man_pages_and_completions_describe_the_flags(self) -> None:
        for prefix, root in self.roots.items():
            share = root / prefix / "share"
            page = gzip.decompress((share / "man/man1/pando-mount.1.gz").read_bytes()).decode()
            self.assertIn("staging", page)
            self.assertNotIn("/of/the/builder", page)
            for shell in ("bash-completion", "fish", "zsh"):
                (completion,) = (share / shell).glob("*/*")
                self.assertIn("local-cache", completion.read_text())

    def test_every_dependency_has_its_licence(self) -> None:
        tree = output("cargo", "tree", "--locked", "-ppando", "-enormal", "--prefix=none")
        crates = set(re.findall(r"^(?!pando)(\S+) v(\S+)", tree, re.MULTILINE))
        self.assertIn("rocksdb", dict(crates))
        wanted = [f"\n{name} {version} (" for name, version in crates]
        wanted += ["The LevelDB Authors", "LZ4 Library", "For Zstandard", "xxHash", "BoringSSL"]
        wanted.append("uPlot")
        for prefix, root in self.roots.items():
            text = (root / prefix / "share/doc/pando/LICENSES-dependencies.txt").read_text()
            self.assertEqual([words for words in wanted if words not in text], [])

    def test_dependency_without_a_licence_text_is_refused(self) -> None:
        with tempfile.TemporaryDirectory() as folder, self.assertRaisesRegex(SystemExit, "bare"):
            licenses.texts({"name": "bare", "license": "MIT", "manifest_path": f"{folder}/x"})

    def test_deb_declares_its_libraries_and_configuration(self) -> None:
        self.assertIn("libstdc++6 (>= ", output("dpkg-deb", "--field", self.deb, "Depends"))
        conffiles = (self.roots["usr"] / "DEBIAN/conffiles").read_text().split()
        self.assertLessEqual({"/etc/pando/server.toml", "/etc/logrotate.d/pando"}, set(conffiles))

    def test_files_belong_to_root_and_everybody_can_read_them(self) -> None:
        with tarfile.open(self.tarball) as archive:
            found = {(entry.uid, entry.gid, entry.mode) for entry in archive if not entry.issym()}
        self.assertEqual(found, {(0, 0, 0o644), (0, 0, 0o755)})

    def test_image_is_consistent_and_has_all_that_its_program_needs(self):
        def blob(entry):
            content = archive.extractfile("blobs/" + entry["digest"].replace(":", "/")).read()
            self.assertEqual(f"sha256:{hashlib.sha256(content).hexdigest()}", entry["digest"])
            self.assertEqual(len(content), entry["size"])
            return content

        root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        with tarfile.open(self.image) as archive:
            (entry,) = json.load(archive.extractfile("index.json"))["manifests"]
            manifest = json.loads(blob(entry))
            config = json.loads(blob(manifest["config"]))
            (root / "layer").write_bytes(blob(manifest["layers"][0]))
        with tarfile.open(root / "layer") as layer:
            self.assertEqual({(entry.uid, entry.mtime) for entry in layer}, {(0, 0)})
        output("tar", "-xf", root / "layer", "-C", root)
        # `pando --version` links all libraries, in a root that has nothing else.
        version = output(
            "unshare",
            "--map-root-user",
            f"--root={root}",
            *config["config"]["Entrypoint"],
            "--version",
        )
        self.assertEqual(
            version.split()[1], entry["annotations"]["org.opencontainers.image.ref.name"]
        )
        self.assertIn("BEGIN CERTIFICATE", (root / "etc/ssl/certs/ca-certificates.crt").read_text())
        for package in ("busybox", "libc6", "pando"):
            self.assertTrue((root / "usr/share/doc" / package / "copyright").is_file(), package)

    def test_chart_is_packed_with_its_templates(self):
        with tarfile.open(self.chart) as archive:
            wanted = {"pando/Chart.yaml", "pando/values.yaml", "pando/templates/servers.yaml"}
            self.assertLessEqual(wanted, set(archive.getnames()))
