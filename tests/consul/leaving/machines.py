"""The guide's machines: each is a network namespace with the guide's address, and a folder for its /etc and /var.

The guide's commands run in bash. Only `systemctl` is played here, from the settings of the real units.
"""

import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.consul.agents import wait_until
from tests.consul.tools import INSTALLED
from tests.docs.machines import CONFIG, read_section, read_sessions
from tests.support.networks import WAIT_TIMEOUT, Host
from tests.support.releases import ROOT

PAGE = "leaving-consul.md"

_CONSUL_UNIT = "ExecStart=/usr/bin/consul agent -config-dir=/etc/consul.d\n"


class Machine:
    def __init__(self, name: str, number: int, host: Host, folder: Path) -> None:
        self.name, self.address, self.host = name, f"10.0.0.{number}", host
        self.exported: dict[str, str] = {}
        """The variables of the operator's shell."""
        self.services: dict[str, subprocess.Popen[bytes]] = {}
        self._folder = folder / name
        self._programs: list[subprocess.Popen[bytes]] = []
        for path in ("/etc/gossip-grpc", "/var/log"):
            self.path(path).mkdir(parents=True)
        self.run(f"ip address add {self.address}/24 dev eth0")

    def path(self, name: str) -> Path:
        if name == "/etc/resolv.conf":
            return Path("/etc/netns", self.host.namespace, "resolv.conf")
        return self._folder / name.lstrip("/")

    def localize(self, text: str) -> str:
        return re.sub(r"(?<![\w/])/(?=etc/|var/)", f"{self._folder}/", text)

    def write(self, name: str, text: str) -> None:
        self.path(name).parent.mkdir(parents=True, exist_ok=True)
        self.path(name).write_text(self.localize(text))

    def write_shown_files(self, heading: str) -> None:
        """Create the files of a section. The first line of each is a comment with its path."""
        for name, text in re.findall(r"```\w+\n# (/\S+)\n(.*?)```", read_section(PAGE, heading), re.DOTALL):
            self.write(name, text)

    def follow(self, heading: str, block: int = 0) -> None:
        """Run the commands of one console block of the guide."""
        for line in re.split(r"(?m)^\$ ", read_sessions(PAGE, heading)[block])[1:]:
            print(f"{time.strftime('%X')} {self.name}$ {line.strip()}", flush=True)  # noqa: T201 - shown on failure
            if line.startswith("systemctl "):
                self.control(*shlex.split(line, comments=True)[1:])
            elif found := re.match(r"(?:export )?(\w+)=(?:\$\(.*?\)|\S+)(?= *(?:#|&&|$))", line):
                self.exported[found[1]] = self.run(f'{line.strip()}\nprintf %s "${found[1]}"')
            else:
                self.run(line)
            if "convert-config" in line:  # its output has the default paths
                self.write(CONFIG, self.path(CONFIG).read_text())

    def run(self, line: str) -> str:
        """Run a command, which must succeed, and return its output."""
        done = subprocess.run(
            [*self.host.command(), "bash", "-e", "-o", "pipefail", "-c", self.localize(line)],
            env=self._list_variables(self.exported),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT,
            check=False,
        )
        assert done.returncode == 0, f"{self.name}$ {line}\n{done.stdout}{done.stderr}"
        return done.stdout

    def start(self, name: str, command: Sequence[str], **variables: str) -> subprocess.Popen[bytes]:
        """Start a program, with its output in /var/log/NAME."""
        with self.path(f"/var/log/{name}").open("ab") as log:
            process = subprocess.Popen(
                [*self.host.command(), *map(self.localize, command)],
                env=self._list_variables(variables),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self._programs.append(process)
        return process

    def control(self, verb: str, *arguments: str) -> None:
        """Play `systemctl`."""
        if verb == "daemon-reload":
            return
        assert verb == "restart" or (verb in ("enable", "disable") and "--now" in arguments), verb
        unit = self._read_unit(name := arguments[-1])
        if verb != "enable" and (process := self.services.pop(name, None)):
            stop = unit.get("RestartKillSignal", ["SIGTERM"])[0] if verb == "restart" else "SIGTERM"
            process.send_signal(signal.Signals[stop])
            process.wait(WAIT_TIMEOUT)
        if verb != "disable" and name not in self.services:
            self._start_unit(name, unit, waits="--no-block" not in arguments)

    def power_off(self) -> None:
        for process in self._programs:
            process.kill()
            process.wait()

    def _read_unit(self, name: str) -> dict[str, list[str]]:
        text = _CONSUL_UNIT if name == "consul" else (ROOT / f"deploy/systemd/{name}.service").read_text()
        text = self.localize(text) + "".join(
            path.read_text() for path in self.path(f"/etc/systemd/system/{name}.service.d").glob("*.conf")
        )
        unit: dict[str, list[str]] = {}
        for setting, value in re.findall(r"(?m)^(\w+)=(.*)", text):
            unit.setdefault(setting, []).append(value)
        return unit

    def _start_unit(self, name: str, unit: Mapping[str, list[str]], *, waits: bool) -> None:
        lines = [line for path in unit.get("EnvironmentFile", ()) for line in Path(path).read_text().splitlines()]
        variables = dict(line.split("=", 1) for line in (*unit.get("Environment", ()), *lines))
        for credential, _, source in (line.partition(":") for line in unit.get("LoadCredential", ())):
            variables = {key: value.replace(f"%d/{credential}", source) for key, value in variables.items()}
        command = re.sub(r"\$(\w+)", lambda found: variables[found[1]], unit["ExecStart"][0]).removeprefix("/usr/bin/")
        (log := self.path(f"/var/log/{name}")).touch()
        begun = log.stat().st_size
        process = self.services[name] = self.start(name, command.split(), **variables)

        def is_ready() -> bool:
            assert process.poll() is None, log.read_text()[-3000:]
            return b'"event": "ready"' in log.read_bytes()[begun:].replace(b'":"', b'": "')

        if waits and unit.get("Type") == ["notify"]:
            wait_until(is_ready, f"{name} on {self.name} to be ready", WAIT_TIMEOUT)

    def _list_variables(self, own: Mapping[str, str]) -> dict[str, str]:
        folders = Path(sys.executable).parent, INSTALLED / "bin", os.environ["PATH"]
        return {"PATH": os.pathsep.join(map(str, folders)), "HOSTNAME": self.name, "CHECKPOINT_DISABLE": "1", **own}
