"""Runs the grpcurl sessions of a page against real nodes, and compares the output with the page.

    python -m tests.docs.transcripts PAGE.md     runs the commands, and writes their output into the page

In blocks of ```console, a page starts nodes with `$ gossip-grpc node ...` and queries them with `$ grpcurl ...`. Values
that vary between runs are not compared. The nodes converge between two commands, as they would while a person types.
"""

import asyncio
import os
import re
import shlex
import sys
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path

from tests.support.processes import DEADLINE, NodeProcess, agree

_BLOCK = re.compile(r"(?<=^```console\n)(.*?)(?=^```$)", re.DOTALL | re.MULTILINE)
_COMMAND = re.compile(r"^\$ ((?:[^'\\\n]|\\.|\\\n|'[^']*')*\n)", re.MULTILINE)
"""Matches a command from its prompt to its last line. It continues after a backslash and inside quotes."""

_VARYING = re.compile(r'"(generation|clock|sequence)": "[^"]*"')
_MAX_TIME = re.compile(r"-max-time \d+")

STREAM_TIMEOUTS = (1, 4, 16)
"""Seconds that replace the page's `-max-time` for a stream. The next value is tried if the output is incomplete."""


def mask(output: str) -> str:
    """Mask the values that vary between runs."""
    return _VARYING.sub(r'"\1": "*"', output)


@dataclass
class Step:
    """A command of a page, its documented output, and its actual output."""

    command: str
    shown: str
    printed: str = ""

    @property
    def same(self) -> bool:
        return mask(self.shown) == mask(self.printed)


@dataclass
class Page:
    """The text of a page, and its commands in order."""

    text: str
    steps: list[Step] = field(default_factory=list)

    @classmethod
    def parse(cls, text: str) -> Page:
        """Find the commands, each with its documented output."""
        page = cls(text)
        for block in _BLOCK.findall(text):
            lead, *parts = _COMMAND.split(block)
            if lead:
                raise ValueError(f"a block begins with no command: {lead!r}")
            page.steps += [Step(*pair) for pair in zip(parts[::2], parts[1::2], strict=True)]
        return page

    def rewritten(self) -> str:
        """The page with the actual outputs, or unchanged if they all match."""
        if all(step.same for step in self.steps):
            return self.text
        steps = iter(self.steps)

        def block(match: re.Match[str]) -> str:
            count = len(_COMMAND.findall(match[1]))
            return "".join(f"$ {step.command}{step.printed}" for step in islice(steps, count))

        return _BLOCK.sub(block, self.text)


@dataclass
class Run:
    """One run of a page: its nodes, and their real addresses."""

    timeouts: tuple[int, ...] = STREAM_TIMEOUTS
    nodes: list[NodeProcess] = field(default_factory=list)
    addresses: dict[str, str] = field(default_factory=dict)

    async def go(self, page: Page) -> None:
        """Run all commands, and store each output as it would appear in the page."""
        try:
            for step in page.steps:
                if step.command.startswith("gossip-grpc node "):
                    await self._start(step.command)
                elif step.command.startswith("grpcurl "):
                    await self._ask(step)
                else:
                    raise ValueError(f"neither grpcurl nor a node: {step.command}")
        finally:
            await asyncio.gather(*(node.close() for node in self.nodes))

    def in_page(self, text: str) -> str:
        """Replace the real addresses in a text with the page's addresses."""
        for shown, real in self.addresses.items():
            text = text.replace(real, shown)
        return text

    async def _start(self, command: str) -> None:
        """Start one of the page's nodes on free ports, and wait until the cluster has converged."""
        switch, *words = shlex.split(command)[2:]
        assert switch == "--in-memory", command
        flags = dict(zip(words[::2], words[1::2], strict=True))
        peer, client = flags.pop("--peer-listen", "127.0.0.1:7946"), flags.pop("--client-listen", "127.0.0.1:7947")
        if "--join" in flags:
            flags["--join"] = self.addresses[flags["--join"]]
        node = await NodeProcess.start(switch, *(word for flag in flags.items() for word in flag))
        self.nodes.append(node)
        self.addresses |= {peer: node.peer_address, client: node.client_address}
        await agree(self.nodes, members=len(self.nodes))

    async def _ask(self, step: Step) -> None:
        command = step.command
        for shown, real in self.addresses.items():
            command = command.replace(shown, real)
        for times in self.timeouts:
            await agree(self.nodes)
            printed = await _output(_MAX_TIME.sub(f"-max-time {times}", command))
            step.printed = self.in_page(printed).rstrip("\n") + "\n"
            if step.same or not _MAX_TIME.search(command):
                break


async def _output(command: str) -> str:
    """Run a shell command, and return its stdout and stderr together."""
    process = await asyncio.create_subprocess_shell(
        command,
        env=os.environ | {"DEFAULT_GOSSIP_IN_MEMORY": "on"},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    async with asyncio.timeout(DEADLINE):
        stdout, _ = await process.communicate()
    return stdout.decode()


def main(path: Path) -> None:
    page, run = Page.parse(path.read_text(encoding="utf-8")), Run(timeouts=(2,))
    asyncio.run(run.go(page))
    path.write_text(page.rewritten(), encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
