"""The verbs, flags, keys and mount options of a built `pando`, as the program reports them."""

import re
import subprocess

from . import help_text
from .help_text import VerbHelp

# The help does not list these verbs.
HIDDEN_VERBS = ("man-pages", "remount", "virtio-device")


class Program:
    def __init__(self, path: str) -> None:
        self.path = path
        # By verb, such as "node drain", in the order of the help. The verb "" is the program.
        self.helps: dict[str, VerbHelp] = {}
        # The names of each verb's flags.
        self.flags: dict[str, set[str]] = {}
        # The verbs that run without a verb below them.
        self.verbs: set[str] = set()
        # The variables of all arguments and flags.
        self.variables: set[str] = set()
        for verb in ("", *HIDDEN_VERBS):
            self.read_help(verb)
        self.keys = set(re.findall(r"^#?(\w+) = ", self.output("help", "config"), re.MULTILINE))
        # The refusal of an unknown option ends with the list of options.
        self.mount_options = set(re.findall(r"\w+(?=, |$)", self.refusal("unknown")))

    def output(self, *words: str) -> str:
        """The help shows the values of variables and fits a terminal, so it gets neither."""
        return subprocess.run(
            [self.path, *words],
            env={},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=60,
            check=True,
        ).stdout

    def refusal(self, options: str) -> str:
        """The program's error for these mount options. Without a mount point it mounts nothing."""
        call = [self.path, "127.0.0.1:1", "-o", options]
        done = subprocess.run(call, env={}, capture_output=True, text=True, timeout=60, check=False)
        return done.stderr.strip() if "mount option" in done.stderr else ""

    def read_help(self, verb: str) -> None:
        parsed = help_text.parse(self.output(*verb.split(), "--help"))
        self.helps[verb] = parsed
        self.flags[verb] = {flag for parameter in parsed.parameters for flag in parameter.flags}
        self.variables.update(parameter.variable for parameter in parsed.parameters)
        if parsed.usages:
            self.verbs.add(verb)
        for below in parsed.verbs_below:
            self.read_help(f"{verb} {below}".strip())
