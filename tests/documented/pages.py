"""Reads the commands of a page, runs them, and compares their output with what the page shows.

Every `sh` block must follow one of these comments:

    <!-- test: none, because REASON -->
    <!-- test: MACHINE... [first CHECK] [confirmed] [fails] [until "REGEX"] [then CHECK] -->

The block runs on each machine in turn, and must succeed, or with `fails` exit with 1. With `confirmed`, its input is a
terminal on which `yes` is typed. With `until` it is repeated until its exit code and its output are right. A CHECK is a
method `check_CHECK` of the lab: `first` runs once before the block, and `then` after it on each machine.

TOKEN stands for the last printed join token of the same role. A block that only sets variables sets them for the later
blocks too. If a `text` block follows directly, the first machine must print it; see `missing_lines`.
"""

import contextlib
import re
import subprocess
import textwrap
import time
from dataclasses import dataclass
from pathlib import Path

from lab import Failure, Lab, attempts, confirming_terminal

BLOCK = re.compile(
    r"^(?: *<!-- test: (?P<directive>[^\n]*) -->\n)? *```(?:sh|bash|shell|console)\n(?P<script>.*?)^ *```$"
    r"(?:\n+ *```text\n(?P<shown>.*?)^ *```$)?",
    re.MULTILINE | re.DOTALL,
)
DIRECTIVE = re.compile(
    r"(?P<machines>wiped|failed|m\d(?: m\d)*)(?: first (?P<first>\w+))?(?P<confirmed> confirmed)?(?P<fails> fails)?"
    r'(?: until "(?P<until>.*)")?(?: then (?P<then>\w+))?'
)
ASSIGNMENTS = re.compile(r'(?:(?:export )?\w+="[^"\n]*"\n)+')
# A number, an ID, a time, an address or a numbered name.
VARYING_WORD = r"[\w.:+-]*\d[\w.:+-]*"


@dataclass
class Step:
    """A block of commands with its comment. `shown` is the output that the page shows, or `None` for any."""

    place: str
    script: str
    shown: str | None
    machines: list[str]
    first: str | None
    is_confirmed: bool
    exit_code: int
    until: str | None
    then: str | None


def read_steps(page):
    """Returns the steps of the page at that path. Raises `Failure` if a block has no valid comment."""
    text = Path(page).read_text()
    steps = []
    for block in BLOCK.finditer(text):
        directive = block["directive"] or ""
        line = text.count("\n", 0, block.start()) + 1
        if directive.startswith("none, because "):
            continue
        if not (parsed := DIRECTIVE.fullmatch(directive)):
            raise Failure(f"{page}:{line}: the code block needs a valid `<!-- test: ... -->` comment; see {__file__}")
        step = Step(
            place=f"{page}:{line}",
            script=textwrap.dedent(block["script"]),
            shown=block["shown"],
            machines=parsed["machines"].split(),
            first=parsed["first"],
            is_confirmed=bool(parsed["confirmed"]),
            exit_code=1 if parsed["fails"] else 0,
            until=parsed["until"],
            then=parsed["then"],
        )
        steps.append(step)
    if not steps:
        raise Failure(f"{page} has no commands")
    return steps


def line_pattern(line):
    """Returns the regular expression for a line of output that a page shows."""
    pattern = ""
    for part in re.split(rf"( ?… ?|{VARYING_WORD})", " ".join(line.split())):
        if "…" in part:
            pattern += ".*"
        elif part.isdigit():
            pattern += r"\d+"
        elif re.fullmatch(VARYING_WORD, part):
            pattern += r"[\w.:+-]+"
        else:
            pattern += re.escape(part)
    return pattern


def missing_lines(shown, printed):
    r"""Returns the lines of `shown` that `printed` lacks.

    Each must match a whole printed line, in the same order; a page may leave lines out. `…` matches any text, a number
    any number, and another word with a digit any word. The width of a space does not matter.

    >>> missing_lines("NAME AGE\n…\nweb-6c9f 45s, 3 pods …", "NAME    AGE\nother\nweb-77d8  2m3s, 12 pods, ready\n")
    []
    >>> missing_lines("3 masters\nis wrong", "no masters\nNothing is wrong\n")
    ['3 masters', 'is wrong']
    >>> missing_lines("second\nfirst", "first\nsecond\n")
    ['first']
    """
    remaining = [" ".join(line.split()) for line in printed.splitlines()]
    missing = []
    for line in shown.splitlines():
        if line.strip() in ("", "…"):
            continue
        pattern = line_pattern(line)
        found = next((index for index, other in enumerate(remaining) if re.fullmatch(pattern, other)), None)
        if found is None:
            missing.append(line.strip())
        else:
            remaining = remaining[found + 1 :]
    return missing


class PageLab(Lab):
    """Machines that run the steps of a page. A subclass has `start(directory, machines)` and the page's checks."""

    def __init__(self, source):
        super().__init__(source)
        # The words that the reader is told to replace.
        self.placeholders = {}
        # The last printed join token for masters (True) and for nodes (False).
        self.tokens = {}
        # The script of the current step, and all that the steps have printed.
        self.script = ""
        self.transcript = ""
        # A wrong output does not end the run, so that one run finds all of them.
        self.mismatches = []
        self.started = None
        self.served_seconds = None

    def run_steps(self, steps):
        """Runs a page, and returns the seconds from its first command to the application's first response."""
        self.started = time.monotonic()
        for step in steps:
            for machine in step.machines:
                self.run(step, machine)
        self.finish()
        if self.mismatches:
            raise Failure("\n".join(self.mismatches))
        return self.served_seconds

    def finish(self):
        """Runs the checks that follow the last step."""
        if self.served_seconds is None:
            raise Failure("the page has no step with `then served`")

    def run(self, step, machine):
        print(f"\n[{time.monotonic() - self.started:5.1f} s] {step.place} on {machine}\n{step.script}", end="")
        self.script = self.fill_in(step.script)
        is_first_machine = machine == step.machines[0]
        if step.first and is_first_machine:
            getattr(self, f"check_{step.first}")(machine)

        output = self.run_script(step, machine, step.shown if is_first_machine else None)
        self.transcript += output
        print("".join(f"    | {line}\n" for line in output.splitlines()), end="")

        for flags, token in re.findall(r"hactl cluster join (.*) --token (\S+)", output):
            self.tokens["--master" in flags] = token
        if ASSIGNMENTS.fullmatch(self.script):
            self.prelude += f"\n{self.script}"
        if step.then:
            getattr(self, f"check_{step.then}")(machine)

    def fill_in(self, script):
        for word, value in self.placeholders.items():
            script = script.replace(word, value)
        if "TOKEN" in script:
            script = script.replace("TOKEN", self.tokens["--master" in script or "cluster replace" in script])
        return script

    def run_script(self, step, machine, shown):
        """Runs the current script, and returns its output. Records the lines of `shown` that it has not printed."""
        for _ in attempts():
            with confirming_terminal() if step.is_confirmed else contextlib.nullcontext(subprocess.DEVNULL) as stdin:
                done = self.execute(machine, self.script, stdin)
            has_worked = done.returncode == step.exit_code and re.search(step.until or "", done.stdout, re.MULTILINE)
            missing = missing_lines(shown or "", done.stdout)
            if step.until is None or (has_worked and not missing):
                break

        if not has_worked:
            wanted = f"exit with {step.exit_code}" + (f" and print {step.until!r}" if step.until else "")
            raise Failure(f"{step.place} must {wanted}. On {machine} it exited with {done.returncode}:\n{done.stdout}")
        if shown == "" and done.stdout:
            self.mismatches.append(f"{step.place} printed something, and the page does not show it")
        self.mismatches += [f"{step.place} did not print: {line}" for line in missing]
        return done.stdout

    def check_served(self, _machine):
        self.served_seconds = time.monotonic() - self.started

    def check_healthy(self, _machine):
        self.shell("m1", "hactl cluster status --strict", until="")
