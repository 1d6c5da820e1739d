"""Builds and drives the programs of contract/: one per language, each a thin shell around its client library.

A program creates one client from the GOSSIP_ variables, prints `ready`, and serves requests until its input ends. A
request is the line `ID SECONDS VERB WORD...`, where SECONDS is the deadline of a call. Requests run concurrently, and
the program adds no retries. The responses are:

    ID ok WORD...                        the result of a call
    ID item WORD...                      the next item of a stream
    ID error REASON maybe|no MESSAGE     the node's reason or `-`, and whether the call may have taken effect

    get KEY -> [VALUE]                   put KEY VALUE                  delete KEY
    create KEY VALUE -> true|false       append KEY WORD -> ATTEMPTS    add KEY AMOUNT -> VALUE
    publish TOPIC TEXT                   copies NODES                   register SERVICE ADDRESS PORT
    resolve SERVICE -> ADDRESS:PORT...   list PREFIX -> KEY...          drain SERVICE ADDRESS PORT
    counter KEY -> VALUE                 nest KEY                       proceed KEY
    close client                         expire KEY SECONDS             peek KEY -> [VALUE]
    deposit KEY VALUE NODES              own-copies NODES               flag KEY FLAGS -> FLAGS
    enrol SERVICE PORT WEIGHT            beat SERVICE PORT PROBLEM -> true|false
    audit PREFIX -> KEY...

    watch SERVICE -> ADDRESS:PORT...     subscribe TOPIC -> TEXT        mirror PREFIX -> current|stale KEY=VALUE...
    keys PREFIX -> KEY=[VALUE]           sell KEY [receipt-]put|upload|publish -> written, REASON|confirmed, ...
    gaps TOPIC -> gap

    hold GATE NAME TTL WAIT|- VALUE LIMIT -> held TOKEN PLACE, [lost], released
    holds GATE -> true|false                                            lead GATE SERVICE
    fenced GATE KEY VALUE                                               leader NAME -> [TOKEN VALUE]
    read local|linearizable KEY... -> KEY=[VALUE]...                    confirm KEY -> [VALUE]
    rename GATE KEY NEW_KEY -> read, written                            claim KEY VALUE -> VALUE
    linger GATE KEY TTL|- -> read, written                              abandon GATE NAME -> cancelled

`append` adds the word and a comma with a conditional update, and `nest` updates a missing key inside its own update.
`enrol` registers permanently, with a heartbeat check and the metadata `port`. `audit` is a linearizable `list`.
The word `''` is an empty text.
`peek` reads the last mirror. `deposit` is a put through a view with copies. `copies` waits for all that the node holds,
and `own-copies`, which only Python has, for the client's writes.
The verbs of the second group are streams. `sell` is one caller that twice writes a key or an event, awaits `proceed`,
and waits for a copy. With a receipt, it reads the key before that wait.

`hold`, `rename` and `linger` are streams that await `proceed GATE`: before the release, between a read and its
transaction, and in the first call of an update's function. `fenced` writes under that hold. `lead` registers an
instance under it. `confirm` is a linearizable
`get`. `claim` creates a key with a TTL, and then adds `!` on the condition of the returned entry. `abandon` cancels
its acquisition at `proceed GATE`.
"""

import asyncio
import contextlib
import functools
import itertools
import os
import shutil
import sys
import time
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

import psutil

from tests.stock_clients.shops import ROOT, build_example, build_typescript_library, run_build
from tests.support.processes import DEADLINE

LANGUAGES = os.environ.get("CLIENT_LANGUAGES", "python go typescript java").split()
SOURCES = Path(__file__).with_name("contract")


@functools.cache
def build_program(language, directory, sources=SOURCES, java_class="Contract"):
    """Build a program in a directory outside the checkout, and return its command."""
    if language == "go":
        run_build(ROOT, "go", "build", "-o", directory / "contract", sources / "go/main.go")
        return [directory / "contract"]
    if language == "java":
        libraries = build_example("java") / "target/lib/*"
        run_build(directory, "javac", "-cp", libraries, "-d", ".", sources / f"{java_class}.java")
        # The optimizing compiler would take the CPU that the nodes need.
        return ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", f"{libraries}:{directory}", java_class]
    if language == "typescript":
        library = build_typescript_library()
        (directory / "package.json").write_text('{"type": "module"}')
        run_build(library, "npm", "pack", "--silent", "--ignore-scripts", "--pack-destination", directory)
        run_build(directory, "npm", "install", "--silent", "--prefer-offline", *directory.glob("*.tgz"))
        options = ["--strict", "--skipLibCheck", "--module", "nodenext", "--target", "es2026"]
        run_build(
            directory, library / "node_modules/.bin/tsc", *options, shutil.copy(sources / "program.ts", directory)
        )
        return ["node", directory / "program.js"]
    return [sys.executable, sources / "program.py"]


class Response(NamedTuple):
    kind: str
    words: list[str]
    arrived_at: float


class Program:
    """A running program. Its name says its language, and how it reaches the nodes."""

    def __init__(self, name, process):
        self.name = name
        self.log = []
        self._process = process
        self._numbers = itertools.count()
        self._responses = defaultdict(list)
        self._arrivals = defaultdict(asyncio.Event)

    def __repr__(self):
        return self.name

    def send(self, *words, seconds=30):
        """Send a request, and return the growing list of its responses."""
        return self._responses[self._send(seconds, words)]

    async def attempt(self, *words, seconds=30):
        """Make a call, and return its response."""
        number = self._send(seconds, words)
        try:
            await asyncio.wait_for(self._arrivals[number].wait(), seconds + DEADLINE)
        except TimeoutError:
            raise AssertionError(f"{self} has not responded to {words}") from None
        return self._responses[number][0]

    async def call(self, *words):
        """Make a call that must succeed, and return its result."""
        response = await self.attempt(*words)
        assert response.kind == "ok", f"{self}: {words} has failed: {' '.join(response.words)}"
        return response.words

    def send_signal(self, number):
        self._process.send_signal(number)

    def list_sockets(self):
        """Return the local addresses of the program's TCP sockets."""
        return {one.laddr for one in psutil.Process(self._process.pid).net_connections("tcp")}

    async def close(self):
        """End the program's input, after which its closed client must let it exit."""
        self._process.stdin.close()
        try:
            assert await asyncio.wait_for(self._process.wait(), DEADLINE) == 0, self
        except TimeoutError:
            raise AssertionError(f"{self} has not exited") from None

    async def read_responses(self):
        async for line in self._process.stdout:
            number, kind, *words = line.decode().split()
            self._responses[number].append(Response(kind, words, time.monotonic()))
            self._arrivals[number].set()

    def _send(self, seconds, words):
        number = str(next(self._numbers))
        self._process.stdin.write(" ".join(map(str, [number, seconds, *words])).encode() + b"\n")
        return number


@contextlib.asynccontextmanager
async def run_program(name, command, variables):
    """Start a program with these environment variables. Its log goes to the test's output, under its name."""
    env = os.environ | {variable: str(value) for variable, value in variables.items()}
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), asyncio.subprocess.PIPE)
    process = await asyncio.create_subprocess_exec(*command, env=env, start_new_session=True, **pipes)

    program = Program(name, process)

    async def copy_log():
        async for line in process.stderr:
            program.log.append(line.decode())
            sys.stderr.write(f"{time.strftime('%T')} {name}: {line.decode()}")

    readers = [asyncio.create_task(copy_log())]
    try:
        assert await asyncio.wait_for(process.stdout.readline(), DEADLINE) == b"ready\n", name
        readers.append(asyncio.create_task(program.read_responses()))
        yield program
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await asyncio.gather(process.wait(), *readers)
        process.stdin.close()
