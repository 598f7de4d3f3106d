"""`pando ask`, against an endpoint that plays good, wrong, slow, endless and broken answers."""

import contextlib
import json
import subprocess
import threading
import unittest
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import harness

from .statements import ENDLESS
from .support import write

KEY = "sk-not-a-real-key"
NAMES = {"sql": "SELECT name FROM files", "explanation": "all\x1b[2J names"}


class Endpoint(ThreadingHTTPServer):
    """Each request gets the next reply of the script: an object, a text, or a fault's name."""

    def __init__(self, script: list[object]) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.script = script
        self.requests: list[Any] = []
        self.ended = threading.Event()


class Handler(BaseHTTPRequestHandler):
    server: Endpoint

    def log_message(self, format: str, *args: object) -> None:
        pass

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        self.server.requests.append(
            {**body, "path": self.path, "key": self.headers["authorization"]}
        )
        reply = self.server.script.pop(0)
        content = reply if isinstance(reply, str) else json.dumps(reply)
        text = json.dumps({"choices": [{"message": {"content": content}}]})
        self.send_response({"refusal": 401, "redirect": 307}.get(content, 200))
        self.send_header("location", "/elsewhere")
        self.end_headers()
        with contextlib.suppress(OSError):
            if reply == "slow":
                self.server.ended.wait()
            while reply == "endless" and not self.server.ended.is_set():
                self.wfile.write(b" " * 65536)
            self.wfile.write(
                {"refusal": f"bad {KEY}", "broken": "<html>"}.get(content, text).encode()
            )


class Ask(unittest.TestCase):
    pando: harness.Up

    @classmethod
    def setUpClass(cls) -> None:
        cls.pando = cls.enterClassContext(harness.up("--sync-names"))
        write(cls.pando.mount / "confidential", b"abc")

    def ask(
        self, script: list[object], *flags: str, host: str = "127.0.0.1"
    ) -> subprocess.CompletedProcess[str]:
        with Endpoint(script) as endpoint:
            threading.Thread(target=endpoint.serve_forever, args=(0.02,)).start()
            url = f"http://{host}:{endpoint.server_port}/v1/"
            try:
                env = {
                    "PANDO_MODEL_ENDPOINT": url,
                    "PANDO_MODEL_KEY": KEY,
                    "NO_PROXY": host,
                    "no_proxy": host,
                }
                return harness.attempt("ask", "what is here?", self.pando.address, *flags, env=env)
            finally:
                self.requests = endpoint.requests
                endpoint.ended.set()
                endpoint.shutdown()

    def test_statement_is_shown_and_run_and_rows_stay_here(self) -> None:
        done = self.ask([NAMES], "--model=small")
        shown = "-- all\\x1b[2J names\nSELECT name FROM files\n\nname\nconfidential\n"
        self.assertEqual(done.stdout, shown, done.stderr)
        (request,) = self.requests
        sent = (
            request["path"],
            request["key"],
            request["model"],
            request["response_format"]["type"],
        )
        self.assertEqual(sent, ("/v1/chat/completions", f"Bearer {KEY}", "small", "json_schema"))
        self.assertNotIn("confidential", json.dumps(request))

    def test_examples_for_the_model_are_valid(self) -> None:
        self.ask([NAMES])
        (self.pando.mount / ".snap/monday").mkdir()
        examples = [m["content"] for m in self.requests[0]["messages"] if m["role"] == "assistant"]
        self.assertEqual(len(examples), 8)
        for example in examples:
            self.assertEqual(self.ask([example]).stderr, "", example)

    def test_summarise_sends_the_rows(self) -> None:
        script: list[object] = [{"report": "largest", "arguments": {"limit": 1}}, "One file."]
        found = json.loads(self.ask(script, "--summarise", "--json").stdout)
        self.assertEqual((found["rows"][0][0], found["summary"]), ("/confidential", "One file."))
        self.assertIn("/confidential", json.dumps(self.requests[1]))

    def test_wrong_answers_go_back_twice(self) -> None:
        wrong: list[object] = [{"sql": "SELECT colour FROM files"}, {"sql": "DELETE FROM files"}]
        self.assertIn(
            "confidential", self.ask([*wrong, f"```json\n{json.dumps(NAMES)}\n```"]).stdout
        )
        self.assertIn("no such column: colour", self.requests[1]["messages"][-1]["content"])
        done = self.ask(["no idea", {"report": "gossip"}, {"report": "growth"}, NAMES])
        self.assertEqual((done.returncode, done.stdout, len(self.requests)), (1, "", 3))

    def test_error_with_a_name_does_not_go_to_the_model(self) -> None:
        done = self.ask([{"sql": "SELECT json_extract('{}', name) FROM files"}, NAMES])
        self.assertIn("confidential", done.stderr)
        self.assertEqual(len(self.requests), 1)

    def test_faults_get_one_sentence(self) -> None:
        for reply, flags, advice in (
            ("slow", ["--model-time-max=1s"], "not answered in time"),
            ("endless", [], "does not end"),
            ("broken", [], "not a chat completion"),
            ("refusal", [], "401 Unauthorized: bad [key]"),
            ("redirect", [], "307"),
            ({"sql": ENDLESS[0]}, ["--time-max=1s"], "took more than 1 s"),
        ):
            done = self.ask([reply], *flags)
            self.assertEqual((done.returncode, done.stderr.count("\n")), (1, 1), reply)
            self.assertIn(advice, done.stderr)

    def test_missing_or_unsafe_endpoint_is_explained(self) -> None:
        self.assertIn("PANDO_MODEL_ENDPOINT", harness.attempt("ask", "what?").stderr)
        # This address reaches the test's endpoint, but is not one of loopback.
        self.assertIn("--allow-http", self.ask([NAMES], host="0.0.0.0").stderr)
        self.assertEqual(self.requests, [])
        self.assertIn("confidential", self.ask([NAMES], "--allow-http", host="0.0.0.0").stdout)
