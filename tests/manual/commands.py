"""Generates the reference of commands from the program's help, and checks that it is up to date.

Not here: the texts of verbs and flags, which are doc comments in `cli/src`.
"""

import re
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass

from .help_text import Parameter
from .page import Page, anchor
from .program import Program
from .style import COLUMNS_MAX

PATH = "docs/reference/commands.md"
WRITE_COMMAND = "./dev test manual --write"

INTRODUCTION = f"""\
# Commands

Look up a subcommand of `pando` here, with its arguments and flags. `pando help COMMAND` prints
the same text, and `{WRITE_COMMAND}` generates this page from it.

- In a usage line, `<NAME>` is required and `[NAME]` is optional.
- Most flags can also be given as an environment variable. A flag overrides its variable. For a flag
  that takes no value, set the variable to `true` or `false`.
- [Configuration](configuration.md#forms-of-values) shows how to write a size, a time and a count.
- [Output](output.md) describes exit codes and JSON.
- [Concepts](../start/concepts.md) explains words such as node, shard and tenant."""


@dataclass(frozen=True)
class Topic:
    title: str
    # Each stands also for the verbs below it.
    verbs: list[str]


TOPICS = [
    Topic("Running and mounting", ["up", "server", "mount", "umount", "remount"]),
    Topic("Training and files", ["checkpoint", "warm", "cache", "flush", "damaged", "rm", "du"]),
    Topic("Snapshots, clones and trash", ["snapshot", "clone", "trash"]),
    Topic("S3", ["s3", "import"]),
    Topic("Virtual machines", ["virtio", "virtio-device"]),
    Topic("Kubernetes", ["csi"]),
    Topic(
        "Data Insight", ["report", "query", "insight", "lineage", "search", "cleanup", "ask", "mcp"]
    ),
    Topic("Tenants, quotas and QoS", ["tenant", "quota", "qos"]),
    Topic("Certificates and sessions", ["cert", "session"]),
    Topic(
        "Operating a cluster",
        ["status", "top", "dashboard", "node", "shard", "cluster", "backup", "fsck", "gc"],
    ),
    Topic("Shell support", ["completions", "man-pages"]),
]

# Each group has the parameters that its two verbs share, except those of an earlier group. Any
# verb that has all of them links to the group instead of repeating them.
EVERY_VERB = "Flags of every command"
SHARED_GROUPS = {
    EVERY_VERB: ("", "status"),
    "The META flag": ("status", "du"),
    "The TLS flag": ("status", "clone"),
    "The choice of a cluster": ("status", "fsck"),
    "The choice of a directory or tenant": ("quota get", "qos get"),
    "The choice of a tree to examine": ("report", "insight read"),
    "The monitoring flags": ("server", "mount"),
    "The server flags": ("up", "server"),
    "The mount flags": ("up", "mount"),
    "The quota flags": ("quota set", "tenant set"),
    "The QoS flags": ("qos set", "tenant set"),
    "The limits of a query": ("report", "mcp"),
}


@dataclass(frozen=True)
class Group:
    title: str
    parameters: list[Parameter]
    verbs: list[str]


def own_parameters(verb: str, program: Program, groups: list[Group]) -> list[Parameter]:
    shared: list[Parameter] = []
    for group in groups:
        if verb in group.verbs:
            shared += group.parameters
    return [parameter for parameter in program.helps[verb].parameters if parameter not in shared]


def shared_groups(program: Program) -> list[Group]:
    groups: list[Group] = []
    for title, (first, second) in SHARED_GROUPS.items():
        own = {verb: own_parameters(verb, program, groups) for verb in program.helps}
        common = [parameter for parameter in own[first] if parameter in own[second]]
        verbs = [verb for verb in own if set(common) <= set(own[verb])]
        if common:
            groups.append(Group(title, common, verbs))
    return groups


def markdown(text: str) -> str:
    """Sets flags as code, and escapes the characters that Markdown would interpret."""
    parts = text.split("`")
    # Every second part lies outside the text's own code spans.
    for index in range(0, len(parts), 2):
        escaped = re.sub(r"[*<]", r"\\\g<0>", parts[index])
        parts[index] = re.sub(r"(?<!\S)--[a-z][\w-]*", r"`\g<0>`", escaped)
    return "`".join(parts)


def paragraph(text: str) -> str:
    return textwrap.fill(text, COLUMNS_MAX, break_long_words=False, break_on_hyphens=False)


def table(titles: list[str], rows: list[list[str]]) -> str:
    lines = []
    for row in [titles, ["---"] * len(titles), *rows]:
        cells = [cell.replace("|", "\\|") for cell in row]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def code(text: str) -> str:
    return f"`{text}`" if text else ""


def parameter_table(parameters: list[Parameter]) -> str:
    rows = []
    for parameter in parameters:
        # A default of several words is a description, not a value.
        style = markdown if " " in parameter.default else code
        default = style(parameter.default)
        meaning = markdown(parameter.meaning)
        rows.append([code(parameter.form), meaning, default, code(parameter.variable)])
    return table(["argument or flag", "meaning", "default", "variable"], rows)


def link(text: str, heading: str) -> str:
    return f"[{text}](#{anchor(heading)})"


def enumeration(links: list[str]) -> str:
    """Each link gets a line, so that none is wrapped."""
    *others, last = links
    if not others:
        return last
    return ",\n".join(others) + " and\n" + last


def verb_section(verb: str, program: Program, groups: list[Group]) -> Iterator[str]:
    verb_help = program.helps[verb]
    yield f"{'####' if ' ' in verb else '###'} pando {verb}"
    for text in verb_help.description:
        yield paragraph(markdown(text))
    if verb_help.usages:
        yield "\n".join(["```text", *verb_help.usages, "```"])
        if parameters := own_parameters(verb, program, groups):
            yield parameter_table(parameters)
        titles = [group.title for group in groups if verb in group.verbs]
        links = [link("t" + title[1:], title) for title in titles if title != EVERY_VERB]
        if links:
            yield "It also takes " + enumeration(links) + "."
    if verb_help.examples:
        mark = "<!-- not run: these examples are part of the help -->"
        yield "\n".join([mark, "```sh", *verb_help.examples, "```"])
    for below in verb_help.verbs_below:
        yield from verb_section(f"{verb} {below}", program, groups)


def contents(groups: list[Group]) -> str:
    rows = []
    for topic in TOPICS:
        verbs = [link(code(verb), f"pando {verb}") for verb in topic.verbs]
        rows.append([link(topic.title, topic.title), ", ".join(verbs)])
    shared = [link(group.title, group.title) for group in groups]
    rows.append([link("Shared flags", "Shared flags"), ", ".join(shared)])
    return table(["topic", "contents"], rows)


def generate(program: Program) -> str:
    groups = shared_groups(program)
    blocks = [INTRODUCTION, contents(groups)]
    for topic in TOPICS:
        blocks.append(f"## {topic.title}")
        for verb in topic.verbs:
            blocks += verb_section(verb, program, groups)
    blocks.append("## Shared flags")
    for group in groups:
        blocks += [f"### {group.title}", parameter_table(group.parameters)]
    return "\n\n".join(blocks) + "\n"


def check(page: Page, program: Program) -> Iterator[str]:
    listed = {verb for topic in TOPICS for verb in topic.verbs}
    real = {verb for verb in program.helps if verb and " " not in verb}
    for verb in sorted(listed ^ real):
        yield f"tests/manual/commands.py: TOPICS and the program differ in the verb {verb}"
    if listed == real and page.text != generate(program):
        yield f"{page.path}: it differs from the program's help; run `{WRITE_COMMAND}`"
