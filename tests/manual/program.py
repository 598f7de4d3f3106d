"""The verbs, flags, keys and mount options of a built `pando`, as the program reports them."""

import re
import subprocess
from dataclasses import dataclass

# The help does not list these verbs.
HIDDEN_VERBS = ("man-pages", "remount", "virtio-device")


@dataclass(frozen=True)
class Flag:
    # Each field is empty if the flag has no such value. A default of several words is ignored.
    variable: str
    default: str


class Program:
    def __init__(self, path: str) -> None:
        self.path = path
        # By verb, such as "node drain", then by name. The verb "" has the global flags.
        self.flags: dict[str, dict[str, Flag]] = {}
        # The verbs that run without a verb below them.
        self.verbs: set[str] = set()
        for verb in ("", *HIDDEN_VERBS):
            self.read_help(verb)
        self.keys = set(re.findall(r"^#?(\w+) = ", self.output("help", "config"), re.MULTILINE))
        # The refusal of an unknown option ends with the list of options.
        self.mount_options = set(re.findall(r"\w+(?=, |$)", self.refusal("unknown")))

    def output(self, *words: str) -> str:
        return subprocess.check_output([self.path, *words], env={}, text=True, timeout=60)

    def refusal(self, options: str) -> str:
        """The program's error for these mount options. Without a mount point it mounts nothing."""
        call = [self.path, "127.0.0.1:1", "-o", options]
        done = subprocess.run(call, env={}, capture_output=True, text=True, timeout=60, check=False)
        return done.stderr.strip() if "mount option" in done.stderr else ""

    def read_help(self, verb: str) -> None:
        text = self.output(*verb.split(), "--help")
        self.flags[verb] = {}
        for entry in re.split(r"\n {2,6}(?=-)", text)[1:]:
            variable = "".join(re.findall(r"\[env:\s+(\w+)", entry))
            default = "".join(re.findall(r"\[default:\s+(\S+)\]", entry))
            for name in re.findall(r"(?:^|, )(--?[\w-]+)", entry.partition("\n")[0]):
                self.flags[verb][name] = Flag(variable, default)
        listing = text.partition("\nCommands:")[2].partition("\n\n")[0]
        for below in set(re.findall(r"\n  ([a-z][a-z0-9-]*)", listing)) - {"help"}:
            self.read_help(f"{verb} {below}".strip())
        if not listing or not re.search(r"Usage: .*COMMAND", text):
            self.verbs.add(verb)
