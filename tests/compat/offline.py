"""The upgrade for which all servers stop, and the refusals of programs that cannot talk."""

import re

from harness.program import Program
from harness.waiting import expect, retry

from . import manifest
from .deployment import NODES, Deployment, OneNode, ThreeNodes
from .jobs import ROOT, say
from .traffic import Traffic

# What the status says about a node that it takes for dead.
DEAD_NODE = re.compile(r"\bdo(es)? not answer|node remove|\bdown\b")
# The sentences of either program about a peer of the other.
OTHER_VERSION = r"speaks rpc version|runs Pando \d"


def one_node(old: str, new: str, seed: str) -> None:
    there_and_back(OneNode(ROOT / "one", Program(old)), Program(new), seed)


def three_nodes(old: str, new: str, seed: str) -> None:
    there_and_back(ThreeNodes(ROOT / "three", Program(old)), Program(new), seed)


def there_and_back(deployment: Deployment, new: Program, seed: str) -> None:
    old, root = deployment.program, deployment.point
    deployment.create()
    traffic = Traffic(root, seed)
    traffic.run_briefly([root])

    def restart(program: Program, title: str) -> None:
        deployment.program = program
        deployment.start()
        compared = traffic.compare(root)
        deployment.fsck()
        say(f"{title}: {compared}, and fsck is clean")

    for program, title in ((new, "new program"), (old, "back to the old one"), (new, "new again")):
        deployment.stop()
        restart(program, title)
        traffic.run_briefly([root])
    previous, level = deployment.upgrade()
    traffic.run_briefly([root])
    deployment.stop()
    if previous < level:
        require_directories_refused(deployment, old)
    restart(new, f"raised from level {previous} to {level}")
    deployment.stop()


def require_directories_refused(deployment: Deployment, old: Program) -> None:
    """The old program refuses each stopped node's directory, and changes nothing."""
    before = manifest.scan(deployment.folder)
    sentences = [
        old.refusal(f"{directory}.* (format version|needs Pando)", *arguments)
        for directory, arguments in deployment.server_arguments().items()
    ]
    manifest.require_equal("the refused directories", before, manifest.scan(deployment.folder))
    say(f"the old program changes nothing, and says: {sentences[0]}")


def refusals(old_path: str, new_path: str) -> None:
    """Mounts and nodes of two programs that cannot talk to each other meet."""
    old, new = Program(old_path), Program(new_path)
    cluster = ThreeNodes(ROOT / "three", old)
    cluster.create()
    mount = ["mount", *cluster.meta, ROOT / "other"]
    say(f"a new mount says: {new.refusal(OTHER_VERSION, *mount)}")
    say(f"an old server logs: {wait_for_sentence(cluster)}")
    cluster.stop()

    cluster.program = new
    cluster.start()
    say(f"an old mount says: {old.refusal(OTHER_VERSION, *mount)}")
    say(f"a new server logs: {wait_for_sentence(cluster)}")
    cluster.stop()

    for old_nodes in ([3], [2, 3]):
        for node in NODES:
            cluster.launch_node(node, old if node in old_nodes else new)
        problems = wait_until_named(cluster, old_nodes)
        say(f"with the old nodes {old_nodes} the status says: {problems}")
        new.refusal("node", "cluster", "upgrade", cluster.addresses[1])
        cluster.kill()
    cluster.start()
    cluster.fsck()
    cluster.stop()


def wait_for_sentence(cluster: ThreeNodes) -> str:
    def attempt() -> str:
        outputs = (
            server.output().partition("is ready at")[2] for server in cluster.servers.values()
        )
        lines = [
            line for text in outputs for line in text.splitlines() if re.search(OTHER_VERSION, line)
        ]
        expect(lines, "no server has logged it")
        return lines[0]

    return retry("a log line about the refused version", attempt)


def wait_until_named(cluster: ThreeNodes, old_nodes: list[int]) -> str:
    """Waits until the status names the version as the problem, and calls no node dead."""

    def attempt() -> str:
        for server in cluster.servers.values():
            server.check_alive()
        text = cluster.program.attempt("status", cluster.addresses[1]).stdout
        problems = [line for line in text.splitlines() if line.startswith("!")]
        named = "\n".join(line for line in problems if re.search(OTHER_VERSION, line))
        expect(all(f"node {node} " in named for node in old_nodes), text)
        # A leader gives the advice to remove a node, so the election must have ended.
        expect("electing" not in text and not DEAD_NODE.search(text), text)
        return " ".join(problems)

    return retry("a status that names the other version and no dead node", attempt)
