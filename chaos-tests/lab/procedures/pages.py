"""Reads the commands of a page in docs/procedures, and compares their output with the output that the page shows."""

import re
from dataclasses import dataclass, field
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[3]
PROMPT = re.compile(r"(kvm\d|nas|all)# (.*)")

# These parts of a line differ between runs: the number of VMs, sizes, words with a digit, and the member that leads.
VARIABLE = re.compile(r"\d+ VMs?\b|[\d.]+ (?:[KMGT]i)?B\b|[\w.:+-]*\d[\w.:+-]*|\b[a-f]{8}\b|\bleader\b|\bfollower\b")
# These counts must match exactly.
COUNT = re.compile(r"\d+ (?:of \d+ live|voters|reachable|disks illegal)")


@dataclass
class Command:
    host: str
    text: str
    output: list[str] = field(default_factory=list)

    def must_fail(self) -> bool:
        return any(line.startswith("error") for line in self.output)

    def missing_lines(self, actual: str) -> list[str]:
        """The lines that the page shows, and that the actual output lacks. `...` stands for the rest of a line."""
        unused = [normalize(line) for line in actual.splitlines()]
        missing = []
        for line in self.output:
            expected = normalize(line.removesuffix("..."))
            if line.endswith("..."):
                matches = [candidate for candidate in unused if candidate.startswith(expected)]
            else:
                matches = [candidate for candidate in unused if candidate == expected]
            if matches:
                unused.remove(matches[0])
            else:
                missing.append(line)
        return missing


def normalize(line: str) -> str:
    return " ".join(COUNT.findall(line) + VARIABLE.sub("#", line).split())


def read_page(name: str, checkout: Path = REPOSITORY) -> str:
    return (checkout / "docs/procedures" / f"{name}.md").read_text()


def code_blocks(text: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.MULTILINE | re.DOTALL)


def parse_commands(text: str) -> list[Command]:
    commands: list[Command] = []
    for block in code_blocks(text, "console"):
        for line in block.replace("\\\n", "").splitlines():
            if prompt := PROMPT.fullmatch(line):
                commands.append(Command(host=prompt[1], text=prompt[2]))
            else:
                commands[-1].output.append(line)
    return commands


def read_sections(name: str, checkout: Path) -> dict[str, list[Command]]:
    """The commands under each heading of a page. A heading is given without its number."""
    sections = {}
    for section in re.split(r"^## (?:\d\. )?", read_page(name, checkout), flags=re.MULTILINE):
        heading, _, text = section.partition("\n")
        sections[heading] = parse_commands(text)
    return sections
