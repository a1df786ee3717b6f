"""Types the commands of a page on the hosts, as an operator would."""

import re
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from hosts import ADDRESSES, NODES, Failure, Host, wait_until
from pages import REPOSITORY, Command, read_sections

# The only changes to the pages' commands. The hosts have no terminal and no package mirror, and they are slow.
REPLACEMENTS = {
    "apt install": "apt install --yes -qq --no-install-recommends -o Dpkg::Use-Pty=0",
    "token=10000": "token=30000",
    # The guest's file system has no operating system.
    "--file /etc/fstab": "--file /etc/fstab --mount /dev/sda1",
    # libguestfs uses the emulated KVM, under which Linux crashes when it enables XSAVE.
    "sdm vm restore": "LIBGUESTFS_APPEND=noxsave sdm vm restore",
}

# An operator copies these values from the latest output that has them.
PLACEHOLDERS = {
    "FIRST_TOKEN": r"sdm join (\S+)\s+sdm join",
    "SECOND_TOKEN": r"sdm join \S+\s+sdm join (\S+)",
    # The pages of 0.5 need this one, and the upgrade sets up its cluster by those pages.
    "ADMIN_TOKEN": r"sdm cert enroll (sdm1\S+)",
    "CLUSTER_ID": r"of the new cluster (\S+)",
    "POINT": r"\b(\d{4}-\d\d-\d\d-\d{6})\b",
    "OLD_DISK": r"(web-root-replaced-\w+)",
    "NEWEST_FILE": r"(/mnt/backup/cluster/sdm-\S+\.backup)",
}

# An operator repeats these commands until they show what the page shows.
QUERY = re.compile(r"(sdm|pcs)( --stale)?( \w+)? (status|list|show)\b")


class Console:
    def __init__(self, work: Path) -> None:
        self.hosts = {name: Host(work, name) for name in ADDRESSES}
        self.transcript = work / "transcript"
        self.mismatches: list[str] = []
        # The pages come from this checkout.
        self.checkout = REPOSITORY

    def follow(self, page: str, before: dict[str, Callable[[], object]] | None = None, skip: str = "") -> None:
        """Runs the sections of a page except `skip`. `before` has the events that precede some sections."""
        sections = read_sections(page, self.checkout)
        if skip:
            del sections[skip]
        events = before or {}
        if unknown := events.keys() - sections.keys():
            raise Failure(f"{page}.md has no section {unknown}")
        for heading in sections:
            if heading in events:
                events[heading]()
            self.follow_section(page, heading)

    def follow_section(self, page: str, heading: str) -> None:
        print(f"== {page}: {heading.lstrip('# ')} ({time.strftime('%T')})", flush=True)
        for command in read_sections(page, self.checkout)[heading]:
            self.enter(command)

    def enter(self, command: Command) -> None:
        names = NODES if command.host == "all" else [command.host]
        with ThreadPoolExecutor() as pool:
            for future in [pool.submit(self.enter_on, self.hosts[name], command) for name in names]:
                future.result()

    def enter_on(self, host: Host, command: Command) -> None:
        if command.text == "systemctl reboot":
            boot_id = host.run("cat /proc/sys/kernel/random/boot_id")
            host.try_run(command.text)
            host.await_boot(boot_id)
        elif QUERY.match(command.text):
            wait_until(f"`{command.text}` shows the page's output", lambda: self.matches(host, command))
        elif not self.matches(host, command):
            # A run takes long, so it continues, and reports all such commands at its end.
            self.mismatches.append(f"`{command.text}` on {host.name} did not do what the page shows")

    def matches(self, host: Host, command: Command) -> bool:
        """Runs the command once, and compares the result with the page."""
        result = host.try_run(self.complete(command.text))
        record = f"{host.name}# {command.text}\n{result.stdout}"
        with self.transcript.open("a") as transcript:
            transcript.write(record)
        problems = [f"missing: {line}" for line in command.missing_lines(result.stdout)]
        has_failed = result.returncode != 0
        if has_failed != command.must_fail():
            problems.append(f"exit code {result.returncode}")
        print(record + "".join(f"-- {problem}\n" for problem in problems), end="", flush=True)
        return not problems

    def complete(self, text: str) -> str:
        for original, replacement in REPLACEMENTS.items():
            text = text.replace(original, replacement)
        for placeholder, pattern in PLACEHOLDERS.items():
            if placeholder in text:
                text = text.replace(placeholder, re.findall(pattern, self.transcript.read_text())[-1])
        return text
