# mypy: allow-untyped-defs, allow-untyped-calls
"""Objects, listings and multipart uploads, as boto3 and a mount see them."""

import base64
import email.header
import hashlib
import os
import random
import shutil
import string
import zlib
from concurrent.futures import ThreadPoolExecutor
from xml.etree import ElementTree

import harness

from .serving import MIB, GatewayTest, start_gateway


def md5(data):
    return f'"{hashlib.md5(data).hexdigest()}"'


def crc32(data):
    return base64.b64encode(zlib.crc32(data).to_bytes(4)).decode()


class Objects(GatewayTest):
    def stored(self):
        return set(self.pando.objects.glob("*/??/*"))

    def assert_no_new_bytes(self, before):
        self.assertLess(sum(path.stat().st_size for path in self.stored() - before), MIB)

    def test_objects_of_all_sizes_are_files_with_md5_etags(self):
        for size in (0, 1, 4096, 4097, 16385, MIB, 3 * MIB + 1):
            data, key = os.urandom(size), f"a/b/{size}"
            self.assertEqual(self.put(key, data)["ETag"], md5(data))
            self.assertEqual(self.get(key), data)
            self.assertEqual((self.folder / key).read_bytes(), data)
            head = self.s3.head_object(**self.at(key), ChecksumMode="ENABLED")
            self.assertEqual((head["ETag"], head["ChecksumCRC32"]), (md5(data), crc32(data)))
            if size > 9:
                self.assertEqual(self.get(key, Range="bytes=3-8"), data[3:9])
                self.assertEqual(self.get(key, Range="bytes=-7"), data[-7:])
            with self.refused("InvalidRange"):
                self.get(key, Range=f"bytes={size}-")
        self.assertEqual(len(os.listdir(self.folder / "a/b")), 7)

    def test_head_and_get_see_writes_that_a_mount_has_not_synced(self):
        expected = b""
        with (self.folder / "log").open("wb", buffering=0) as log:
            for size in (5, 5, MIB, 5):
                part = os.urandom(size)
                log.write(part)
                expected += part
                self.assertEqual(self.get("log"), expected)
                log.write(b"!")
                expected += b"!"
                head = self.s3.head_object(**self.at("log"))
                self.assertEqual(head["ContentLength"], len(expected))

    def test_a_write_on_the_mount_changes_the_etag_and_ends_the_metadata(self):
        headers = {"ContentType": "text/x", "ContentEncoding": "gzip", "Tagging": "a=b%20c"}
        self.put("k", b"old", Metadata={"m": "1", "mtime": "5"}, **headers)
        os.utime(self.folder / "k", (0, 0))
        self.s3.put_object_acl(**self.at("k"), ACL="private")
        touched = self.s3.head_object(**self.at("k"))
        self.assertEqual((touched["Metadata"], touched["ContentEncoding"]), ({"m": "1"}, "gzip"))
        (self.folder / "k").write_bytes(b"new")
        got = self.s3.get_object(**self.at("k"), ChecksumMode="ENABLED")
        self.assertEqual(got["Body"].read(), b"new")
        self.assertIn("-", got["ETag"])
        self.assertEqual((got["Metadata"], got["ContentType"]), ({}, "text/x"))
        self.assertNotIn("ContentEncoding", got)
        listed = self.s3.list_objects_v2(Bucket=self.bucket)["Contents"][0]
        for seen in (listed, self.s3.head_object(**self.at("k"))):
            self.assertEqual(
                (seen["ETag"], seen["LastModified"]), (got["ETag"], got["LastModified"])
            )
        tags = self.s3.get_object_tagging(**self.at("k"))["TagSet"]
        self.assertEqual(tags, [{"Key": "a", "Value": "b c"}])

    def test_a_copy_with_all_attributes_keeps_the_metadata(self):
        self.put("k", os.urandom(3 * MIB), Metadata={"mtime": "5"})
        (self.folder / "copy").write_bytes(b"an earlier version")
        shutil.copy2(self.folder / "k", self.folder / "copy")
        self.assertEqual(self.s3.head_object(**self.at("copy"))["Metadata"], {"mtime": "5"})

    def test_metadata_that_is_not_ascii_is_returned_encoded(self):
        self.key.send("PUT", f"/{self.bucket}/k", b"", {"x-amz-meta-place": "Zürich"})
        value = self.s3.head_object(**self.at("k"))["Metadata"]["place"]
        self.assertEqual(email.header.decode_header(value), [("Zürich".encode(), "utf-8")])

    def test_a_key_with_a_carriage_return_is_listed_as_it_is(self):
        self.put("a\rb")
        listing = ElementTree.fromstring(self.key.send("GET", f"/{self.bucket}").body)
        self.assertEqual(listing.findtext(".//{*}Key"), "a\rb")

    def test_a_key_with_a_control_character_fails_no_answer(self):
        self.put("a\x01b")
        self.assertEqual(self.keys(), ["a\x01b"])
        for method, path in (("GET", ""), ("GET", "?versions="), ("POST", "/a\x01b?uploads=")):
            answer = self.key.send(method, f"/{self.bucket}{path}")
            self.assertEqual(answer.status, 200, path)
            self.assertIn(b"<Key>a\x01b</Key>", answer.body)

    def test_a_folder_without_objects_is_no_common_prefix(self):
        for step in ("step-1", "step-2"):
            (self.folder / step / "state/empty").mkdir(parents=True)
            (self.folder / step / "state/weights").write_bytes(b"1")
        self.s3.delete_object(**self.at("step-2/state/weights"))
        self.begin("step-2/state/more")
        self.put("step-3/marker/")
        self.assertEqual(self.keys(Delimiter="/", MaxKeys=1), ["step-1/", "step-3/"])

    def test_rename_takes_a_source_that_begins_like_its_bucket_as_a_key(self):
        self.put("x", b"outer")
        self.put(f"{self.bucket}/x", b"inner")
        self.s3.rename_object(**self.at("moved"), RenameSource=f"{self.bucket}/x")
        self.assertEqual((self.get("moved"), self.get("x")), (b"inner", b"outer"))

    def test_names_with_every_printable_character_round_trip(self):
        keys = sorted({f"x{c}y" for c in string.printable[:95] + "é日😀"})
        for key in keys:
            self.put(key, key.encode())
            self.assertEqual((self.folder / key).read_text(), key)
        self.assertEqual(self.keys(), keys)
        self.s3.delete_objects(Bucket=self.bucket, Delete={"Objects": [{"Key": k} for k in keys]})
        self.assertEqual(os.listdir(self.folder), [])

    def test_listings_of_a_random_tree_match_sorted_keys(self):
        chance, keys = random.Random(1), set()

        def word():
            return chance.choice("ab") + "".join(chance.choices("-.0a ", k=chance.randrange(3)))

        for _ in range(250):
            key = "/".join(word() for _ in range(chance.randint(1, 3)))
            if self.key.send("PUT", f"/{self.bucket}/{key}").status == 200:
                keys.add(key)
        self.assertGreater(len(keys), 100)
        for _ in range(80):
            prefix = chance.choice(sorted(keys))[: chance.randrange(5)]
            after = chance.choice(sorted(keys))[: chance.randrange(9)] + chance.choice(
                ["", "/", "."]
            )
            delimiter, expected = chance.choice(["", "/", "/", "-", "a/", "/b"]), set()
            for key in (key for key in keys if key.startswith(prefix)):
                at = key.find(delimiter, len(prefix)) if delimiter else -1
                expected.add(key[: at + len(delimiter)] if at >= 0 else key)
            query = {"Prefix": prefix, "Delimiter": delimiter, "StartAfter": after}
            found = self.keys(**query, MaxKeys=chance.choice([7, 40, 1000]))
            self.assertEqual(found, sorted(key for key in expected if key > after), query)

    def test_only_directories_made_for_keys_go_with_their_last_key(self):
        (self.folder / "own").mkdir()
        self.put("marked/", b"note")
        self.assertEqual(self.get("marked/"), b"note")
        self.assertEqual(self.keys(Delimiter="/"), ["marked/"])
        for key in ("own/k", "marked/k", "implied/deep/k"):
            self.put(key)
            self.s3.delete_object(**self.at(key))
        self.assertEqual(sorted(os.listdir(self.folder)), ["marked", "own"])
        self.put("marked/k")
        self.s3.delete_object(**self.at("marked/"))
        self.assertEqual(self.keys(), ["marked/k"])
        with self.refused("BucketNotEmpty"):
            self.s3.delete_bucket(Bucket=self.bucket)
        self.s3.delete_object(**self.at("marked/k"))
        self.s3.create_multipart_upload(**self.at("k"))
        (self.folder / "own" / "link").symlink_to("nowhere")
        with self.refused("BucketNotEmpty"):
            self.s3.delete_bucket(Bucket=self.bucket)
        self.assertEqual(len(self.s3.list_multipart_uploads(Bucket=self.bucket)["Uploads"]), 1)
        (self.folder / "own" / "link").unlink()
        self.s3.delete_bucket(Bucket=self.bucket)
        self.assertFalse(self.folder.exists())

    def test_a_file_and_a_directory_cannot_share_a_name(self):
        self.put("a/b")
        for body in (b"", bytes(5000)):
            with self.refused("ExistingObjectIsDirectory"):
                self.put("a", body)
            with self.refused("ObjectParentIsFile"):
                self.put("a/b/c", body)
        self.assertEqual(os.listdir(self.folder), ["a"])

    def test_of_racing_conditional_writes_exactly_one_wins(self):
        for size in (10, 5000):
            path, condition = f"/{self.bucket}/{size}", {"if-none-match": "*"}
            for _ in range(4):
                bodies = [os.urandom(size) for _ in range(8)]
                with ThreadPoolExecutor(8) as pool:
                    sent = [pool.submit(self.key.send, "PUT", path, b, condition) for b in bodies]
                statuses = [answer.result().status for answer in sent]
                self.assertEqual(sorted(statuses), [200] + [412] * 7)
                self.assertEqual(self.get(str(size)), bodies[statuses.index(200)])
                condition = {"if-match": md5(bodies[statuses.index(200)])}

    def test_conditions_on_reads_and_deletions(self):
        etag = self.put("k", b"x")["ETag"]
        with self.refused("304"):
            self.get("k", IfNoneMatch=etag)
        with self.refused("PreconditionFailed"):
            self.get("k", IfMatch='"other"')
        with self.refused("PreconditionFailed"):
            self.s3.delete_object(**self.at("k"), IfMatch='"other"')
        self.s3.delete_object(**self.at("k"), IfMatch=etag)
        self.assertEqual(self.keys(), [])

    def test_rename_moves_the_file_under_a_condition(self):
        etag, _ = self.put("a/from", b"x")["ETag"], self.put("taken")
        source = f"/{self.bucket}/a/from"
        with self.refused("PreconditionFailed"):
            self.s3.rename_object(
                **self.at("taken"), RenameSource=source, DestinationIfNoneMatch="*"
            )
        self.s3.rename_object(**self.at("b/to"), RenameSource=source)
        self.assertEqual(sorted(os.listdir(self.folder)), ["b", "taken"])
        self.assertEqual(self.s3.head_object(**self.at("b/to"))["ETag"], etag)

    def test_rename_onto_another_link_of_the_file_removes_only_the_source(self):
        self.put("one", b"x")
        os.link(self.folder / "one", self.folder / "two")
        for source in ("one", "two"):
            self.s3.rename_object(**self.at("two"), RenameSource=source)
            self.assertEqual((self.keys(), self.get("two")), (["two"], b"x"))

    def test_a_copy_that_does_not_fit_leaves_no_directory(self):
        self.put("k", bytes(6 * MIB))
        harness.run("quota", "set", self.folder, "--bytes", "8M")
        with self.refused("QuotaExceeded"):
            self.s3.copy_object(**self.at("d/e/k"), CopySource=f"{self.bucket}/k")
        self.assertEqual(os.listdir(self.folder), ["k"])

    def test_a_repeated_rename_succeeds_and_moves_nothing_more(self):
        self.put("from", b"first")
        rename = {**self.at("to"), "RenameSource": "from", "DestinationIfNoneMatch": "*"}
        for _ in range(2):
            self.s3.rename_object(**rename, ClientToken="one")
        with self.refused("NoSuchKey"):
            self.s3.rename_object(**rename, ClientToken="two")
        self.put("from", b"second")
        self.s3.rename_object(**rename, ClientToken="one")
        self.assertEqual((self.get("to"), self.get("from")), (b"first", b"second"))

    def test_copies_in_other_directories_share_the_stored_bytes(self):
        data = os.urandom(6 * MIB)
        self.put("from/k", data, Metadata={"m": "1"})
        before, source = self.stored(), f"{self.bucket}/from/k"
        for key in ("from/copy", "one/k", "two/k"):
            self.s3.copy_object(**self.at(key), CopySource=source)
            head = self.s3.head_object(**self.at(key))
            self.assertEqual((head["ETag"], head["Metadata"]), (md5(data), {"m": "1"}))
            self.assertEqual(self.get(key), data)
        upload = self.begin("joined/k")
        parts = [
            self.s3.upload_part_copy(**upload, PartNumber=number, CopySource=source, **more)
            for number, more in ((1, {}), (2, {"CopySourceRange": "bytes=5-99999"}))
        ]
        self.assertEqual(parts[1]["CopyPartResult"]["ETag"], md5(data[5:100000]))
        self.complete(upload, [part["CopyPartResult"] for part in parts])
        self.assertEqual(self.get("joined/k"), data + data[5:100000])
        self.assert_no_new_bytes(before)
        self.assertEqual(os.listdir(self.folder / "one"), ["k"])

    def begin(self, key, **more):
        begun = self.s3.create_multipart_upload(**self.at(key), **more)
        return {**self.at(key), "UploadId": begun["UploadId"]}

    def complete(self, upload, parts, **more):
        named = [{"PartNumber": n, "ETag": part["ETag"]} for n, part in enumerate(parts, 1)]
        return self.s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": named}, **more)

    def upload_parts(self, upload, pieces):
        numbered = enumerate(pieces, 1)
        return [self.s3.upload_part(**upload, PartNumber=n, Body=piece) for n, piece in numbered]

    def test_completion_needs_room_for_only_one_more_part(self):
        harness.run("quota", "set", self.folder, "--bytes", "32M")
        upload = self.begin("d/k")
        pieces = [os.urandom(5 * MIB) for _ in range(5)] + [b"last"]
        self.complete(upload, self.upload_parts(upload, pieces))
        self.assertEqual(md5(self.get("d/k")), md5(b"".join(pieces)))
        self.assertEqual((os.listdir(self.folder), os.listdir(self.folder / "d")), (["d"], ["k"]))

    def test_completion_that_cannot_fit_keeps_all_parts(self):
        pieces = [os.urandom(5 * MIB) for _ in range(3)]
        upload = self.begin("d/k")
        parts = self.upload_parts(upload, pieces)
        (self.folder / "d").mkdir()
        for limits in ({".": "17M"}, {".": "27M", "d": "11M"}):
            for name, limit in limits.items():
                harness.run("quota", "set", self.folder / name, "--bytes", limit)
            with self.refused("QuotaExceeded"):
                self.complete(upload, parts)
            self.assertEqual(len(self.s3.list_parts(**upload)["Parts"]), 3)

    def test_completion_copies_no_part_and_can_be_repeated(self):
        upload = self.begin("new/k", ChecksumAlgorithm="CRC32", ChecksumType="FULL_OBJECT")
        pieces = [os.urandom(size) for size in (5 * MIB, 5 * MIB + 3, 11)]
        parts = [
            self.s3.upload_part(**upload, PartNumber=number, Body=piece)
            for number, piece in enumerate(pieces, 1)
        ]
        self.assertEqual([p["Size"] for p in self.s3.list_parts(**upload)["Parts"]][2], 11)
        self.assertEqual(self.keys(), [])
        with self.refused("InvalidPart"):
            self.complete(upload, parts[::-1])
        with self.refused("BadDigest"):
            self.complete(upload, parts, ChecksumCRC32=crc32(b"other"))
        before, whole = self.stored(), b"".join(pieces)
        etag = md5(b"".join(hashlib.md5(piece).digest() for piece in pieces))[:-1] + '-3"'
        for _ in range(2):
            done = self.complete(upload, parts)
            self.assertEqual((done["ETag"], done["ChecksumCRC32"]), (etag, crc32(whole)))
        self.assert_no_new_bytes(before)
        self.assertEqual((self.folder / "new/k").read_bytes(), whole)
        self.assertEqual(self.get("new/k", PartNumber=2), pieces[1])
        self.assertEqual(os.listdir(self.folder), ["new"])

    def test_an_abandoned_upload_expires(self):
        upload = self.begin("k")
        self.s3.upload_part(**upload, PartNumber=1, Body=bytes(5000))
        self.assertEqual(len(self.s3.list_multipart_uploads(Bucket=self.bucket)["Uploads"]), 1)
        with start_gateway(self.pando, "--upload-expiry", "1s"):
            harness.wait_until("the expiry", lambda: not os.listdir(self.folder))
        with self.refused("NoSuchUpload"):
            self.s3.list_parts(**upload)

    def test_snapshots_are_read_only_keys_that_are_listed_on_request(self):
        data = os.urandom(MIB)
        self.put("d/k", data)
        harness.run("snapshot", "create", self.folder, "before")
        self.put("d/k", b"new")
        self.assertEqual(self.keys(), ["d/k"])
        self.assertEqual(self.keys(Prefix=".snap/"), [".snap/before/d/k"])
        self.assertEqual(self.keys(Prefix=".snap/", Delimiter="/"), [".snap/before/"])
        self.assertEqual(self.s3.head_object(**self.at(".snap/before/d/k"))["ETag"], md5(data))
        with self.refused("AccessDenied"):
            self.put(".snap/before/d/k")
        with self.refused("AccessDenied"):
            self.s3.delete_object(**self.at(".snap/before/d/k"))
        self.s3.copy_object(**self.at("d/k"), CopySource=f"{self.bucket}/.snap/before/d/k")
        self.assertEqual(self.get("d/k"), data)

    def test_a_directory_with_a_quota_outlives_its_last_key(self):
        for name, keys in {"implied": ["k"], "marked": ["k", ""]}.items():
            for key in keys:
                self.put(f"{name}/{key}", b"")
            harness.run("quota", "set", self.folder / name, "--bytes", "1M")
            for key in keys:
                self.s3.delete_object(**self.at(f"{name}/{key}"))
            with self.refused("QuotaExceeded"):
                self.put(f"{name}/large", bytes(8 * MIB))

    def test_a_full_quota_answers_quota_exceeded(self):
        harness.run("quota", "set", self.folder, "--bytes", "1M")
        with self.refused("QuotaExceeded"):
            self.put("k", bytes(8 * MIB))
        self.assertEqual(os.listdir(self.folder), [])
