"""Text replacements that let tests of a release run despite changes that the compatibility policy allows.

None may put a new result in the place of an expected one. List such a test in suites.py, with its reason.
"""

REWORDED_MESSAGES = {
    "a peer refused, or answered what it must not": "a peer refused the call, or sent an invalid response",
    "ask it from here with Client": "connect to it with Client",
    "characters), allowed": "characters), expected",
    "line 2: there is no 'a'": "line 2: unknown name 'a'",
    "false ended with 1": "false exited with code 1",
    "has refused this client": "has rejected this client",
    "is not TOML": "is not valid TOML",
    "is no regular file": "is not a regular file",
    "services of the file were deregistered": "re-registered services of the file",
    "this node's own, pod.example, is no IP address": "host pod.example has no usable IP address",
    "reset.cause == current.cause == cause": "(reset.cause, current.cause) == (cause, cause)",
    "somebody has deregistered it": "the instance was deregistered",
    "the token is of node a, so": "the token is from node a, so",
    "waits, and tries again": "has failed and is retrying",
    'b"waits" not in': 'b"is retrying" not in',
    ", allowed is {SETTINGS": ", expected {SETTINGS",
}
"""Messages that a test waits for, counts or splits, so that `rewriting` cannot ignore their wording."""

ADDED_SETTINGS = {
    '"name", SETTINGS)': '"name", [name for name in SETTINGS if name in EXAMPLES])',
    "SETTINGS.items() if setting.flag]": "SETTINGS.items() if setting.flag and name in EXAMPLES]",
    "SETTINGS.items() if setting.flag}": "SETTINGS.items() if setting.flag and name in EXAMPLES}",
    'set(result.sources.values()) == {f"file': '{result.sources[name] for name in EXAMPLES} == {f"file',
}
"""A test that loops over all settings has example values only for those of its release."""

INTERNAL_RECORDS = {
    "records == 3  # two counters and their window length": "records <= 3",
    "(len(status.coverage), status.records) == (2, 2)": "len(status.coverage) <= 2 and status.records <= 2",
}
"""The limits storage no longer writes a record for each window length."""

RENAMED_INTERNALS = {
    "template.COMMAND_TIMEOUT": "__import__('sys').modules['gossip_grpc.cli.template_output'].COMMAND_TIMEOUT",
    "pick_lost(balancer, _avoided)": "pick_lost(balancer)",
    "client.clients.Targets": "client.base.Targets",
    "integrations.host import holder": "limiter.host import holder",
    "client.limiter import ledger, reporter": "limiter.node import ledger, reporter",
    "client.limiter.reporter.time": "limiter.node.reporter.time",
    "client.limiter.limiter.EXIT_TIMEOUT": "limiter.node.backends.EXIT_TIMEOUT",
    "import breaker, monitor": "import breaker, node_choice as monitor",
    'monitor, "SYNC_CHECK_INTERVAL"': 'monitor, "CHECK_INTERVAL"',
    "definitions.LOOK_SECONDS": "definitions.FILE_POLL_INTERVAL",
    "definitions.READ_SECONDS": "definitions.FILE_READ_TIMEOUT",
    "registry.RETRY_SECONDS": "registry.WRITE_RETRY_INTERVAL",
    "discovery.registry.WRITE_RETRY_INTERVAL": "discovery.registrations.WRITE_RETRY_INTERVAL",
    "discovery.registry.MAX_INSTANCES": "discovery.registrations.MAX_INSTANCES",
    "_EntryReader(io.BytesIO(given), line)": "_EntryReader(io.BytesIO(given), line, 0, '', b'', load_command='')",
    "instances.instances(": "instances.iter_instances(",
    "engine._next_round": "engine.scheduler.timer.deadline",
    "._next_beat": "._next_heartbeat",
    ".scheduler.now(": ".driver.now(",
    ".scheduler.step(": ".driver.step(",
    "core.state.records": "core.crdt.records",
    "coverage.most_recent": "coverage.max_recent",
    "changes.life = ": "changes.run_id = ",
    "self.order()": "self.in_preferred_order()",
    '"gossip_grpc.client.Client", client': '"gossip_grpc.cli.command_client.CommandClient", client',
    "store.keys()": "store.registers.keys.after()",
    "store.register(": "store.registers.get(",
    ".rounds.underway": ".scheduler.active_rounds",
    'lasting, "PAUSE"': '"gossip_grpc.client.streaming.background_stream.RECONNECT_DELAY"',
    'lasting, "PAUSE_REFUSED"': '"gossip_grpc.client.streaming.background_stream.REJECTED_BACKOFF"',
}
"""Internals with which tests of public behaviour set up their case, for example by shortening an interval."""

ADDED_METHODS = {
    # A fake node serves the methods of today's stubs. Like a real node of its release, it must reject later ones.
    "streams = method.server_streaming": (
        "if not any(f'rpc {method.name}(' in path.read_text() for path in __import__('pathlib').Path('proto')"
        ".rglob('*.proto')): continue\n            streams = method.server_streaming"
    ),
    # A scripted proxy gives its next answer to any call, so the client's WatchNode call would use up one of them.
    "if kind == 0 and flags & 1:": "if kind == 0 and flags & 1 and payload[5:] != bytes([8, 1]):",
}
"""For fakes only. In `make compare`, today's client meets real nodes of the last release."""

TIMING = {
    # On a busy machine, the instance could expire before the test has seen it.
    'ttl=1)\n        await a.renew("web", 8081': 'ttl=10)\n        await a.renew("web", 8081',
    # It could also miss a short drain, or send its signal before the command knows that it is registered.
    '"300ms", "--", "sh", "-c", program) as process:\n        await until': (
        '"3s", "--", "sh", "-c", program) as process:\n        await process.stdout.readline(); await until'
    ),
    # A departure seems later by the latency of the first snapshot.
    'come_and_go("earlier")\n    await asyncio.sleep(0.01)': 'come_and_go("earlier")\n    await asyncio.sleep(1)',
    # A joining node can have the same digest before it is a member.
    "await agree(seed, worker, local)": "await worker.wait_ready(); await agree(seed, worker, local)",
    # gRPC may lose a connection that arrives during a fork (docs/python.md).
    "def work(address, seconds):\n    with": "def work(address, seconds):\n    time.sleep(3)\n    with",
    # The uptime begins later than the wait for seeds.
    "    async with Node(config(join=(closed_port(),), bootstrap_window=1))": (
        "    from time import monotonic; started = monotonic()\n"
        "    async with Node(config(join=(closed_port(),), bootstrap_window=1))"
    ),
    "(await node.status()).uptime_seconds > 0.9": "monotonic() - started > 0.9",
    # A watch reads ahead, so it can reconnect before the test has changed the fake node's responses.
    '[marked("CURRENT", "t1"), STOPPING]\n        with client_of(node) as client, closing(client.kv.watch(reconnect': (
        'lambda request: [*([] if request.resume_token else [marked("CURRENT", "t1")]), STOPPING]\n'
        "        with client_of(node) as client, closing(client.kv.watch(reconnect"
    ),
    # A call now retries a stopping node until its timeout, which these tests set to three minutes.
    '"list")\n    assert (done.code, done.err) == (3': '"list", "--timeout=5")\n    assert (done.code, done.err) == (3',
}

REPLACEMENTS = REWORDED_MESSAGES | ADDED_SETTINGS | INTERNAL_RECORDS | RENAMED_INTERNALS | ADDED_METHODS | TIMING
