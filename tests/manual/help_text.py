"""Parses the text that `pando VERB --help` prints. The result does not depend on its line width."""

import re
from dataclasses import dataclass

SECTION_TITLE = re.compile(r"^(\S.*):\n", re.MULTILINE)
# An entry begins in the first columns, and its text is indented further.
ENTRY_START = re.compile(r"^ {2,6}(?=\S)", re.MULTILINE)
NOTE = re.compile(r" ?\[(env|default|possible values): ([^\]]*)\]")


@dataclass(frozen=True)
class Parameter:
    """An argument or a flag. A field is empty if the help has no such part."""

    # Such as `META` or `-o OPTION,...`.
    form: str
    meaning: str
    default: str
    variable: str

    @property
    def flags(self) -> list[str]:
        """The short and the long name of a flag. An argument has none."""
        return re.findall(r"(?:^|, )(--?[\w-]+)", self.form)


@dataclass(frozen=True)
class VerbHelp:
    # Paragraphs, each as one line.
    description: list[str]
    # The forms that run this verb itself. A verb that only groups other verbs has none.
    usages: list[str]
    verbs_below: list[str]
    parameters: list[Parameter]
    examples: list[str]


def sentences(text: str) -> list[str]:
    """The paragraphs of a text, each as one line that ends with a full stop."""
    paragraphs = [" ".join(paragraph.split()) for paragraph in re.split(r"\n\s*\n", text)]
    return [paragraph.removesuffix(".") + "." for paragraph in paragraphs if paragraph]


def parse_parameter(entry: str) -> Parameter:
    form, _, body = entry.partition("\n")
    text = " ".join(sentences(body))
    notes = dict(NOTE.findall(text))
    # A paragraph of notes leaves its full stop behind.
    meaning = re.sub(r"\.+$", ".", NOTE.sub("", text))
    if values := notes.get("possible values"):
        meaning += f" One of: {values}."
    # The usage line shows whether an argument is optional.
    form = re.sub(r"^\[(.*)\]", r"\1", form)
    return Parameter(
        form=re.sub("[<>]", "", form),
        meaning=meaning,
        default=notes.get("default", ""),
        variable=notes.get("env", "").removesuffix("="),
    )


def parse(text: str) -> VerbHelp:
    description, _, rest = text.partition("Usage: ")
    usage, _, rest = rest.partition("\n\n")
    parts = SECTION_TITLE.split(rest)
    sections = dict(zip(parts[1::2], parts[2::2], strict=True))
    # The program's own help has several groups of verbs, such as "Cluster Commands".
    groups = [sections.pop(title) for title in list(sections) if title.endswith("Commands")]
    listed = re.findall(r"^  (\S+)", "".join(groups), re.MULTILINE)
    examples = sections.pop("Examples", "").strip().splitlines()
    entries = ENTRY_START.split("".join(sections.values()))[1:]
    return VerbHelp(
        description=sentences(description),
        usages=[line.strip() for line in usage.splitlines() if "<COMMAND>" not in line],
        verbs_below=[name for name in listed if name != "help"],
        parameters=[parse_parameter(entry) for entry in entries],
        examples=[line.strip() for line in examples],
    )
