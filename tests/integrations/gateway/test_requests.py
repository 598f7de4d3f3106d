# mypy: allow-untyped-defs, allow-untyped-calls
"""Requests that are wrong, unusual or cut short."""

import dataclasses
import http.client
import os
import random
import socket
import string
import time
from urllib.parse import urlsplit

import harness

from .serving import MIB, GatewayTest, boto, start_gateway
from .signing import receive, sha256
from .test_objects import crc32, md5


def fetch(url, method="GET", body=None, headers=None):
    parts = urlsplit(url)
    connection = http.client.HTTPConnection(parts.netloc, timeout=120)
    connection.request(method, f"{parts.path}?{parts.query}", body, headers or {})
    response = connection.getresponse()
    outcome = response.status, response.read()
    connection.close()
    return outcome


class Requests(GatewayTest):
    def send(self, method, key, body=b"", headers=None):
        return self.key.send(method, f"/{self.bucket}/{key}", body, headers).outcome

    def test_wrong_signatures_are_refused(self):
        for change, code in (
            ({"secret_key": "x" * 40}, "SignatureDoesNotMatch"),
            ({"access_key": "A" * 20}, "InvalidAccessKeyId"),
            ({"skew": 3600}, "RequestTimeTooSkewed"),
            ({"skew": -3600}, "RequestTimeTooSkewed"),
        ):
            answer = dataclasses.replace(self.key, **change).send("PUT", f"/{self.bucket}/k", b"x")
            self.assertEqual(answer.outcome, (403, code))
        url, version_2 = f"{self.key.endpoint}/{self.bucket}/k", f"AWS {self.key.access_key}:eA=="
        self.assertEqual(fetch(url, "PUT", b"x")[0], 403)
        self.assertIn(b"s3v4", fetch(url, "PUT", b"x", {"authorization": version_2})[1])
        self.assertEqual(self.keys(), [])

    def presign(self, operation, key, seconds=600):
        return self.s3.generate_presigned_url(operation, self.at(key), ExpiresIn=seconds)

    def test_presigned_urls_allow_only_what_was_signed_and_expire(self):
        key = string.punctuation.replace("/", " ")
        self.assertEqual(fetch(self.presign("put_object", key), "PUT", b"x")[0], 200)
        self.assertEqual(fetch(self.presign("get_object", key)), (200, b"x"))
        self.assertEqual(fetch(self.presign("get_object", key, 604801))[0], 403)
        self.put("other")
        copy = {"x-amz-copy-source": f"{self.bucket}/other"}
        self.assertEqual(fetch(self.presign("put_object", "k"), "PUT", b"", copy)[0], 403)
        url = self.presign("get_object", key, 1)
        harness.wait_until("the expiry", lambda: b"expired" in fetch(url)[1])

    def test_ranges_and_dates_that_rfc_9110_allows_are_obeyed_or_ignored(self):
        self.put("k", b"content")
        for name, value, status in (
            ("range", "bytes=0-1,3-4", 200),
            ("range", "lines=1-2", 200),
            ("if-modified-since", "yesterday", 200),
            ("if-modified-since", "Sunday, 06-Nov-94 08:49:37 GMT", 200),
            ("if-modified-since", "Fri Dec 31 23:59:59 9999", 304),
            ("if-unmodified-since", "Sunday, 06-Nov-94 08:49:37 GMT", 412),
        ):
            answer = self.key.send("GET", f"/{self.bucket}/k", headers={name: value})
            self.assertEqual((answer.status, answer.body == b"content"), (status, status == 200))
            url = self.presign("get_object", "k")
            self.assertEqual(fetch(url, headers={name: value})[0], status, value)

    def test_expires_and_content_headers_are_stored_as_they_are(self):
        given = {"expires": "0", "content-disposition": 'attachment; filename="größe"'}
        chunked = {
            "x-amz-content-sha256": "STREAMING-AWS4-HMAC-SHA256-PAYLOAD",
            "x-amz-decoded-content-length": "3",
        }
        path = f"/{self.bucket}/k"
        length = len(self.key.signed_chunks(self.key.head("PUT", path), [b"abc"]))
        head = self.key.head("PUT", path, length, given | chunked)
        with self.key.connect() as connection:
            connection.sendall(head + self.key.signed_chunks(head, [b"abc"]))
            self.assertEqual(receive(connection).outcome, (200, ""))
        answer = self.key.send("GET", path)
        stored = {name: answer.headers[name].encode("latin-1").decode() for name in given}
        self.assertEqual((stored, answer.body), (given, b"abc"))

    def test_unusual_header_does_not_replace_a_signature(self):
        odd, path = {"expires": "0"}, f"/{self.bucket}/k"
        wrong = dataclasses.replace(self.key, secret_key="x" * 40)
        self.assertEqual(wrong.send("PUT", path, b"x", odd).status, 403)
        self.assertEqual(fetch(self.key.endpoint + path, "PUT", b"x", odd)[0], 403)
        other_body = odd | {"x-amz-content-sha256": sha256(b"y")}
        self.assertGreaterEqual(self.key.send("PUT", path, b"x", other_body).status, 400)
        self.assertEqual(self.keys(), [])

    def test_keys_that_are_no_paths_are_refused(self):
        for key in ("a//b", "/a", "a/../b", "..", "./a", "a\0b", ".pando-s3/x"):
            self.assertEqual(self.send("PUT", key), (400, "InvalidArgument"), key)
        for key in ("x" * 256, ("x" * 204 + "/") * 4 + "x" * 205):
            self.assertEqual(self.send("PUT", key), (400, "KeyTooLongError"))
        self.assertEqual(os.listdir(self.folder), [])
        self.assertEqual(self.send("PUT", ("x" * 204 + "/") * 4 + "x" * 204), (200, ""))

    def test_symbolic_links_are_not_followed(self):
        self.put("d/k", b"x")
        (self.folder / "link").symlink_to("d")
        self.assertEqual(self.send("GET", "link/k"), (404, "NoSuchKey"))
        self.assertEqual(self.keys(), ["d/k"])

    def test_features_that_objects_lack_are_refused(self):
        for name in ("x-amz-server-side-encryption", "x-amz-storage-class", "x-amz-grant-read"):
            self.assertEqual(self.send("PUT", "k", b"", {name: "x"}), (501, "NotImplemented"))
        self.assertEqual(self.send("PUT", "k", b"", {"x-amz-acl": "public-read"})[0], 403)

    def test_an_unknown_operation_is_refused_and_changes_nothing(self):
        self.put("k", b"old")
        for method in ("PUT", "DELETE", "GET"):
            for query in ("annotation=&annotationName=a", "encryption=", "nextYear="):
                self.assertEqual(self.send(method, f"k?{query}"), (501, "NotImplemented"))
        self.assertEqual(self.send("PUT", "k?partNumber=2")[0], 501)
        self.assertEqual(self.send("PUT", "k", b"", {"x-amz-next-year": "1"})[0], 501)
        self.assertEqual(self.send("GET", "k?t=17&x-id=GetObject")[0], 200)
        self.assertEqual(self.get("k"), b"old")
        self.s3.delete_object(**self.at("k"))
        self.assertEqual(self.send("DELETE", "?metadataConfiguration=")[0], 501)
        self.assertTrue(self.folder.exists())

    def test_the_parameter_x_id_selects_no_operation(self):
        self.put("k", b"old")
        self.assertEqual(self.key.send("GET", f"/{self.bucket}/k?x-id=GetObjectAcl").body, b"old")
        self.assertEqual(self.send("PUT", "k?x-id=PutObjectTagging", b"new")[0], 200)
        self.assertEqual(self.get("k"), b"new")

    def test_an_upload_with_an_unusual_header_may_be_large(self):
        self.assertEqual(self.send("PUT", "k", bytes(2 * MIB), {"expires": "0"})[0], 200)
        self.assertEqual(self.get("k"), bytes(2 * MIB))

    def test_the_expected_owner_of_a_bucket_is_checked(self):
        self.put("k", ExpectedBucketOwner="0")
        with self.refused("AccessDenied"):
            self.s3.delete_object(**self.at("k"), ExpectedBucketOwner="1")
        with self.refused("AccessDenied"):
            source = {"CopySource": f"{self.bucket}/k", "ExpectedSourceBucketOwner": "1"}
            self.s3.copy_object(**self.at("copy"), **source)
        self.assertEqual(self.keys(), ["k"])

    def test_xml_that_would_be_misread_is_refused(self):
        self.put("a")

        def delete(key, headers=None):
            body = f"<Delete><Object><Key>{key}</Key></Object></Delete>".encode()
            return self.send("POST", "?delete=", body, headers)

        self.assertEqual(delete("a<![CDATA[&b]]>"), (501, "NotImplemented"))
        self.assertEqual(delete("a", {"content-md5": "A" * 22 + "=="}), (400, "BadDigest"))
        self.assertEqual(self.keys(), ["a"])
        with self.assertRaisesRegex(Exception, "NotImplemented|MalformedXML"):
            tags = {"Tags": [{"Key": "a", "Value": "b"}]}
            self.s3.create_bucket(Bucket="tagged", CreateBucketConfiguration=tags)
        self.assertFalse((self.pando.mount / "tagged").exists())

    def test_headers_in_the_url_count_like_headers(self):
        query = "x-amz-checksum-crc32=AAAAAA&x-amz-meta-run=7&x-amz-tagging=a"
        self.assertEqual(self.send("PUT", f"k?{query}", b"x")[0], 200)
        got = self.s3.get_object(**self.at("k"))
        self.assertEqual((got["Metadata"], got["TagCount"]), ({"run": "7"}, 1))
        self.assertEqual(self.send("PUT", f"copy?x-amz-copy-source={self.bucket}/k")[0], 200)
        self.assertEqual(self.get("copy"), b"x")
        self.assertEqual(self.send("PUT", "k?x-amz-object-lock-legal-hold=ON")[0], 501)
        self.assertEqual(self.send("PUT", "k?x-amz-acl=public-read")[0], 403)

    def test_sizes_that_cannot_be_stored_are_refused_before_the_body(self):
        harness.run("quota", "set", self.folder, "--bytes", "10M")
        upload = self.s3.create_multipart_upload(**self.at("k"))["UploadId"]
        for key in ("d/k", f"k?partNumber=1&uploadId={upload}"):
            for size, code in ((5 << 30, "QuotaExceeded"), ((5 << 30) + 1, "EntityTooLarge")):
                with self.key.connect() as connection:
                    expect = {"expect": "100-continue"}
                    connection.sendall(self.key.head("PUT", f"/{self.bucket}/{key}", size, expect))
                    self.assertNotIn(b" 100 ", connection.recv(16, socket.MSG_PEEK))
                    self.assertEqual(receive(connection).outcome[1], code)
        with (self.folder / "sparse").open("wb") as file:
            file.truncate(1 << 60)
        source = {"CopySource": f"{self.bucket}/sparse"}
        with self.refused("InvalidRequest"):
            self.s3.copy_object(**self.at("k"), **source)
        with self.refused("InvalidRequest"):
            self.s3.upload_part_copy(**self.at("k"), UploadId=upload, PartNumber=1, **source)

    def test_stalled_uploads_hold_up_no_other(self):
        for number in range(70):
            self.begin_put(self.key, str(number), MIB).sendall(bytes(5000))
        data = os.urandom(3 * MIB)
        self.assertEqual(self.put("k", data)["ETag"], md5(data))

    def test_a_stopped_gateway_removes_the_drafts_of_unfinished_requests(self):
        self.put("d/k", b"old")
        harness.run("quota", "set", self.folder, "--bytes", "10M")
        before = self.used()
        with start_gateway(self.pando) as gateway:
            signer = dataclasses.replace(self.key, endpoint=gateway.ready["endpoint"])
            self.begin_upload(signer, "k")
        harness.wait_until("the refund", lambda: self.used() == before)
        self.assertEqual(os.listdir(self.folder / "d"), ["k"])

    def test_a_short_or_damaged_body_leaves_the_old_object(self):
        self.put("k", b"old")
        for size in (100, 2 * MIB):
            with self.key.connect() as connection:
                connection.sendall(
                    self.key.head("PUT", f"/{self.bucket}/k", size + 1) + bytes(size)
                )
                connection.shutdown(socket.SHUT_WR)
                self.assertEqual(receive(connection).outcome, (400, "IncompleteBody"))
            for name, value, code in (
                ("content-md5", "A" * 22 + "==", "BadDigest"),
                ("x-amz-checksum-crc32c", "AAAAAA==", "BadDigest"),
                ("x-amz-content-sha256", sha256(b""), "XAmzContentSHA256Mismatch"),
            ):
                self.assertEqual(self.send("PUT", "d/k", bytes(size), {name: value}), (400, code))
        self.assertEqual((self.get("k"), os.listdir(self.folder)), (b"old", ["k"]))

    def test_random_chunks_with_a_trailer_give_the_object_or_an_error(self):
        chance, kept = random.Random(2), b""
        self.put("k", kept)
        for attempt in range(150):
            sizes = chance.choices([1, 15, 16, 5000, 300_000], [4, 4, 4, 4, 1], k=attempt % 4)
            chunks = [chance.randbytes(size) for size in sizes]
            data = b"".join(chunks)
            body = bytearray(b"".join(b"%x\r\n%s\r\n" % (len(c), c) for c in chunks))
            body += f"0\r\nx-amz-checksum-crc32:{crc32(data)}\r\n\r\n".encode()
            if is_damaged := attempt % 3 > 0:
                at = chance.choice([chance.randrange(len(body)), chance.randrange(9)])
                body[at : at + chance.randrange(3)] = chance.choice(
                    [b"", b"\n", b"f" * 20, b"\xff"]
                )
            headers = {
                "x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER",
                "x-amz-decoded-content-length": str(len(data)),
                "x-amz-trailer": "x-amz-checksum-crc32",
            }
            status = self.send("PUT", "k", bytes(body), headers)[0]
            self.assertIn(status, (200, 400) if is_damaged else (200,))
            kept = data if status == 200 else kept
            self.assertEqual(self.key.send("GET", f"/{self.bucket}/k").body, kept)

    def test_signed_chunks_are_checked(self):
        chunks = [os.urandom(70_000), b"end"]
        headers = {
            "x-amz-content-sha256": "STREAMING-AWS4-HMAC-SHA256-PAYLOAD",
            "x-amz-decoded-content-length": "70003",
        }
        path = f"/{self.bucket}/k"
        length = len(self.key.signed_chunks(self.key.head("PUT", path), chunks))
        head = self.key.head("PUT", path, length, headers)
        body = self.key.signed_chunks(head, chunks)
        for sent, status in ((body, 200), (body.replace(b"\nend\r", b"\nEND\r"), 403)):
            with self.key.connect() as connection:
                connection.sendall(head + sent)
                self.assertEqual(receive(connection).status, status)
        self.assertEqual(self.get("k"), b"".join(chunks))

    def test_an_early_refusal_does_not_confuse_the_next_request(self):
        with self.key.connect() as connection:
            connection.sendall(self.key.head("PUT", "/absent/k", MIB, {"expect": "100-continue"}))
            answer = receive(connection)
            self.assertEqual((answer.status, answer.headers["connection"]), (404, "close"))
        with self.key.connect() as connection:
            for bucket, status in (("absent", 404), (self.bucket, 200)):
                connection.sendall(self.key.head("PUT", f"/{bucket}/k", MIB) + bytes(MIB))
                self.assertEqual(receive(connection).status, status)

    def begin_reading(self):
        """A GET that is far from its end, because the reader's buffer is small."""
        connection = self.enterContext(self.key.connect())
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 256 << 10)
        connection.sendall(self.key.head("GET", f"/{self.bucket}/k"))
        response = http.client.HTTPResponse(connection)
        response.begin()
        return response

    def test_a_reader_keeps_a_replaced_object_and_never_gets_a_mixture(self):
        data = os.urandom(MIB) * 48
        (self.folder / "k").write_bytes(data)
        self.s3.copy_object(**self.at("copy"), CopySource=f"{self.bucket}/k")
        response = self.begin_reading()
        self.s3.copy_object(**self.at("k"), CopySource=f"{self.bucket}/copy")
        self.assertTrue(response.read() == data)
        response = self.begin_reading()
        with (self.folder / "k").open("r+b") as file:
            file.seek(-3, os.SEEK_END)
            file.write(b"new")
        with self.assertRaises((http.client.IncompleteRead, ConnectionError)):
            response.read()

    def begin_upload(self, signer, key):
        """Sends half of an object, and waits until its draft has no name any more."""
        connection = self.begin_put(signer, f"d/{key}", 2 * MIB)
        connection.sendall(bytes(MIB))
        harness.wait_until("an unnamed draft", lambda: not list(self.folder.glob("d/.pando-s3-*")))
        return connection

    def used(self):
        quota = harness.ask("quota", "get", self.folder)["quota"]
        return quota["bytes"]["used"], quota["inodes"]["used"]

    def test_an_upload_lands_at_its_key_after_its_directory_is_pruned(self):
        self.put("d/other")
        connection = self.begin_upload(self.key, "k")
        self.s3.delete_object(**self.at("d/other"))
        self.assertEqual(os.listdir(self.folder), [])
        connection.sendall(bytes(MIB))
        self.assertEqual(receive(connection).status, 200)
        self.assertEqual((os.listdir(self.folder / "d"), self.get("d/k")), (["k"], bytes(2 * MIB)))

    def test_a_quota_that_is_set_during_an_upload_binds_it(self):
        (self.folder / "d").mkdir()
        for key, limit, outcome in (("large", "1M", 403), ("fitting", "3M", 200)):
            connection = self.begin_upload(self.key, key)
            harness.run("quota", "set", self.folder / "d", "--bytes", limit)
            connection.sendall(bytes(MIB))
            self.assertEqual(receive(connection).status, outcome)
            harness.run("fsck", self.pando.address)
            harness.run("quota", "clear", self.folder / "d")
        self.assertEqual(os.listdir(self.folder / "d"), ["fitting"])

    def test_the_draft_of_a_killed_gateway_ends_with_its_session(self):
        (self.folder / "d").mkdir()
        harness.run("quota", "set", self.folder, "--bytes", "100M")
        before = self.used()

        def sessions():
            return {row["session"] for row in harness.ask("session", "list", self.pando.address)}

        others = sessions()
        with start_gateway(self.pando) as gateway:
            signer = dataclasses.replace(self.key, endpoint=gateway.ready["endpoint"])
            self.begin_put(signer, "d/k", 80 * MIB).sendall(bytes(70 * MIB))
            harness.wait_until("the charge", lambda: self.used()[0] > 20 * MIB)
            harness.wait_until("an unnamed draft", lambda: not os.listdir(self.folder / "d"))
            gateway.kill()
        # The session would expire in half a minute.
        for session in sessions() - others:
            harness.attempt("session", "evict", session, self.pando.address)
        harness.wait_until("the refund", lambda: self.used() == before)
        self.put("d/k", bytes(90 * MIB))

    def test_an_upload_lands_at_its_key_after_its_directory_is_renamed(self):
        self.put("d/other")
        connection = self.begin_upload(self.key, "k")
        (self.folder / "d").rename(self.folder / "moved")
        connection.sendall(bytes(MIB))
        self.assertEqual(receive(connection).status, 200)
        self.assertEqual(self.keys(), ["d/k", "moved/other"])
        self.assertEqual(os.listdir(self.folder / "moved"), ["other"])

    def test_a_killed_gateway_leaves_the_old_object_and_its_uploads_go_on(self):
        self.put("d/k", b"old")
        with start_gateway(self.pando) as gateway:
            signer = dataclasses.replace(self.key, endpoint=gateway.ready["endpoint"])
            s3 = boto(signer)
            upload = {
                **self.at("m"),
                "UploadId": s3.create_multipart_upload(**self.at("m"))["UploadId"],
            }
            part = {
                "PartNumber": 1,
                "ETag": s3.upload_part(**upload, PartNumber=1, Body=b"p")["ETag"],
            }
            self.begin_upload(signer, "k")
            gateway.kill()
        self.s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
        self.assertEqual(
            (self.keys(), self.get("d/k"), self.get("m")), (["d/k", "m"], b"old", b"p")
        )
        # A draft of an older cluster, or of the first moments of a PUT, keeps its name.
        (self.folder / f"d/.pando-s3-{0:032}").write_bytes(b"left")
        with start_gateway(self.pando, "--upload-expiry", "1s") as gateway:
            signer = dataclasses.replace(self.key, endpoint=gateway.ready["endpoint"])

            def is_removed():
                time.sleep(0.1)
                signer.send("GET", f"/{self.bucket}")
                return os.listdir(self.folder / "d") == ["k"]

            harness.wait_until("the removal of the draft", is_removed)
