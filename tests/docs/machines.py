"""Machines on which tests follow the operations guides, with the files and commands that the pages show.

A machine is a folder and a loopback address. Its node is a real process, but `systemctl` and `apt-get` are played
here, since tests/deploy runs the real unit and package. A plain `gossip-grpc` command runs in the test's process, which
saves the CPU time of its imports. Any other line runs in a shell.
"""

import asyncio
import os
import re
import shlex
import sys
from pathlib import Path

from click.testing import CliRunner

from gossip_grpc.cli.root import root
from tests.support.ports import free_ports
from tests.support.processes import DEADLINE, NodeProcess
from tests.support.releases import ROOT

CONFIG = "/etc/gossip-grpc/node.toml"
DROP_IN = "/etc/systemd/system/gossip-grpc.service.d/key.conf"
STATE = "/var/lib/gossip-grpc"


def read_section(page: str, heading: str) -> str:
    """The text below a heading, up to the next heading."""
    text = (ROOT / "docs" / page).read_text(encoding="utf-8")
    below = re.split(rf"^#+ {re.escape(heading)}\n", text, flags=re.MULTILINE)[1]
    return re.split(r"^##+ ", below, flags=re.MULTILINE)[0]


def read_sessions(page: str, heading: str) -> list[str]:
    """The console blocks of a section."""
    return re.findall(r"```console\n(.*?)```", read_section(page, heading), re.DOTALL)


class Site:
    """The machines of one test. They use the same free ports, each on its own loopback address."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.peer_port, self.client_port, self.http_port = (address.partition(":")[2] for address in free_ports(3))
        self.machines: list[Machine] = []

    def add_machine(self) -> Machine:
        """Add the next machine, `node-N` at 10.0.0.N, with the package installed."""
        self.machines.append(Machine(self, len(self.machines) + 1))
        return self.machines[-1]

    async def close(self) -> None:
        await asyncio.gather(*(machine.power_off() for machine in self.machines))


class Machine:
    """One machine.

    Attributes:
        address: its IP address, as the pages write it.
        release: the folder of the installed release; None for the working tree.
    """

    def __init__(self, site: Site, number: int) -> None:
        self.name, self.address = f"node-{number}", f"10.0.0.{number}"
        self.release: Path | None = None
        self.node: NodeProcess | None = None
        self._site = site
        self._folder = site.folder / self.name
        self._exported: dict[str, str] = {}
        self.write(CONFIG, (ROOT / "deploy/systemd/node.toml").read_text(encoding="utf-8"))

    def localize(self, text: str) -> str:
        """Replace the paths, addresses and ports of a page with those of the test."""
        text = re.sub(r"(?<![\w/])/(?=etc/|var/)", f"{self._folder}/", text)
        text = re.sub(r"\b10\.0\.0\.", "127.0.9.", re.sub(r"\b0\.0\.0\.0\b", self.address, text))
        text = text.replace(":7948", f":{self._site.http_port}")
        return text.replace(":7946", f":{self._site.peer_port}").replace(":7947", f":{self._site.client_port}")

    def path(self, name: str) -> Path:
        return self._folder / name.lstrip("/")

    def write(self, name: str, text: str) -> None:
        self.path(name).parent.mkdir(parents=True, exist_ok=True)
        self.path(name).write_text(self.localize(text), encoding="utf-8")

    def write_shown_file(self, section: str) -> None:
        """Create the file that a section shows, whose first line is a comment with its path."""
        [(name, text)] = re.findall(r"```\w+\n# (/\S+)\n(.*?)```", section, re.DOTALL)
        self.write(name, text)

    async def follow(self, session: str) -> str:
        """Run the commands of a console block, compare any output that it shows, and return the last output."""
        printed = ""
        for line, shown in re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", session.replace("\\\n", ""), re.MULTILINE):
            printed = await self.run(line)
            assert not shown or printed == shown, line
        return printed

    async def run(self, line: str) -> str:
        """Run a command, which must succeed, and return its output."""
        line = self.localize(line)
        program, *arguments = shlex.split(line, comments=True)
        if program == "export":
            self._exported.update(argument.split("=") for argument in arguments)
        elif program == "systemctl":
            await self._control_service(arguments)
        elif program == "apt-get":  # the package restarts its service
            await self._control_service(["restart", "--no-block"])
        elif program == "gossip-grpc" and arguments[0] == "node":
            await self._start_node(arguments[1:], self._environment())
        elif program == "gossip-grpc" and not self.release and not re.search("[|&>]", line):
            done = await asyncio.to_thread(CliRunner().invoke, root, arguments, env=self._environment())
            assert done.exit_code == 0, f"{line}\n{done.output}"
            return done.stdout
        else:
            return await self._run_in_shell(line)
        return ""

    async def power_off(self) -> None:
        if self.node:
            await self.node.close()
            self.node = None

    def _environment(self) -> dict[str, str]:
        """The exported variables, and others that stand for the host name and for the machine's own loopback."""
        return {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "GOSSIP_ADDRESS": self.localize("0.0.0.0:7947"),
            "DEFAULT_GOSSIP_NODE_ID": self.name,
            "DEFAULT_GOSSIP_PEER_LISTEN": self.localize("0.0.0.0:7946"),
            "DEFAULT_GOSSIP_CLIENT_LISTEN": self.localize("0.0.0.0:7947"),
            **({"PYTHONPATH": str(self.release), "PYTHONSAFEPATH": "1"} if self.release else {}),
            **self._exported,
        }

    async def _run_in_shell(self, line: str) -> str:
        process = await asyncio.create_subprocess_exec(
            *("timeout", str(DEADLINE), "bash", "-c", line),
            env={**os.environ, **self._environment()},
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        stdout, stderr = await process.communicate()
        assert process.returncode == 0, f"{line}\n{stderr.decode()}"
        return stdout.decode()

    async def _control_service(self, arguments: list[str]) -> None:
        verb = arguments[0]
        assert verb in ("start", "stop", "restart", "disable", "daemon-reload"), verb
        if verb in ("stop", "restart", "disable") and self.node:
            if self.node.process.returncode is None:
                self.node.terminate()
            await self.node.wait()
            self.node = None
        if verb in ("start", "restart") and not self.node:
            node = await self._start_node(["--config", str(self.path(CONFIG))], self._service_environment())
            if "--no-block" not in arguments:
                await node.wait_for_log("ready")

    def _service_environment(self) -> dict[str, str]:
        """The service does not see the shell's variables, but those of its drop-in file."""
        variables = {name: value for name, value in self._environment().items() if name not in self._exported}
        if self.path(DROP_IN).exists():
            unit = dict(re.findall(r"^(\w+)=(.*)", self.path(DROP_IN).read_text(encoding="utf-8"), re.MULTILINE))
            credential, source = unit["LoadCredential"].split(":")
            name, value = unit["Environment"].split("=")
            variables[name] = value.replace(f"%d/{credential}", source)
        return variables

    async def _start_node(self, flags: list[str], environment: dict[str, str]) -> NodeProcess:
        self.node = await NodeProcess.start(*flags, env=environment, listen=False)
        return self.node
