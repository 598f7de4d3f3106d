"""Asks a real model under llama.cpp, and checks the form of its answers, not their wit."""

import argparse
import json
import subprocess
import sys
import urllib.request

import harness

from .support import grow

QUESTIONS = (
    "who uses the most space?",
    "how many txt files are there?",
    "which are the five largest files?",
    "which checkpoints of run-7 can go?",
)
LOCAL = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def is_ready(server: subprocess.Popen[bytes], port: int) -> bool:
    if server.poll() is not None:
        sys.exit("llama-server has ended; run it by hand to see why")
    try:
        LOCAL.open(f"http://127.0.0.1:{port}/health", timeout=5).close()
    except OSError:
        return False
    return True


def ask_all(port: int) -> bool:
    """Each question must give rows or a refusal of its query, and one at least must give rows."""
    outcomes = []
    with harness.up() as pando:
        grow(pando.mount / "data", seed=1)
        for question in QUESTIONS:
            flags = ["--endpoint", f"http://127.0.0.1:{port}/v1", "--model-time-max=10m", "--json"]
            words = [harness.program(), "ask", question, pando.address, *flags]
            done = subprocess.run(words, capture_output=True, text=True, check=False)
            if done.returncode == 0:
                found = json.loads(done.stdout)
                print(f"{question}\n  {found['report'] or found['sql']}: {found['total']} rows")
                outcomes.append("rows")
            else:
                print(f"{question}\n  {done.stderr.strip()}")
                is_broken = "endpoint" in done.stderr or "not the JSON" in done.stderr
                outcomes.append("broken" if is_broken else "refused")
    return "rows" in outcomes and "broken" not in outcomes


def main() -> bool:
    parser = argparse.ArgumentParser(prog="./dev test insight-model", description=__doc__)
    parser.add_argument("model", help="an instruct model as a GGUF file")
    parser.add_argument("--server", default="llama-server", help="the program of llama.cpp")
    options, port = parser.parse_args(), harness.free_port()
    words = [options.server, "-m", options.model, "-c", "8192", "--host", "127.0.0.1"]
    quiet = subprocess.DEVNULL
    with subprocess.Popen([*words, "--port", str(port)], stdout=quiet, stderr=quiet) as server:
        try:
            harness.wait_until("the model", lambda: is_ready(server, port))
            return ask_all(port)
        finally:
            server.terminate()


if __name__ == "__main__":
    sys.exit(0 if main() else 1)
