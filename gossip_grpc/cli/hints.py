"""Suggestions for an unknown command or option: for typos, and for the words of Consul, etcd, Serf and Redis.

A wrong suggestion costs more time than none, so a name that is only roughly similar is not suggested.
"""

from collections.abc import Collection, Mapping

from gossip_grpc.common.parsing import find_misspelled

COMMANDS: Mapping[str, Mapping[str, tuple[str, ...]]] = {
    "": {
        "agent daemon run serve server start": ("node",),
        "version": ("--version",),
        "validate": ("config check",),
        "info stats dbsize alarm": ("status",),
        "endpoint": ("health", "status"),
        "ping": ("health", "members ping"),
        "monitor": ("top",),
        "stop shutdown quit": ("leave",),
        "member nodes peers cluster operator": ("members",),
        "force-leave": ("members forget",),
        "reachability rtt": ("members ping",),
        "exec": ("query ask",),
        "catalog": ("service list", "members"),
        "keygen tls": ("key new",),
        "keyring": ("key list",),
        "keys": ("kv list", "key list"),
        "acl auth role user": ("token",),
        "snapshot": ("backup", "restore"),
        "save bgsave": ("backup",),
        "ls scan": ("kv list",),
        "exists mget hget ttl": ("kv get",),
        "hset": ("kv put",),
        "mset import": ("kv load",),
        "export": ("kv dump",),
        "del rm unlink": ("kv delete",),
        "expire lease setex": ("kv put --ttl",),
        "setnx": ("kv create",),
        "elect": ("lock",),
        "txn multi": ("kv apply",),
        "incr incrby decr decrby": ("counter add",),
        "sadd": ("set add",),
        "srem": ("set remove",),
        "smembers scard": ("set get",),
        "sismember smismember": ("set contains",),
        "pub": ("event publish",),
        "sub psubscribe": ("event subscribe",),
    },
    "kv": {
        "set write add update": ("put",),
        "read show cat": ("get",),
        "del rm remove": ("delete",),
        "ls keys scan": ("list",),
        "export": ("dump",),
        "import": ("load",),
        "txn cas": ("apply",),
        "setnx": ("create",),
    },
    "counter": {"inc incr incrby increment decr decrby set": ("add",), "del rm remove": ("delete",), "ls": ("list",)},
    "set": {"put": ("add",), "del delete rm rem": ("remove", "clear"), "members": ("get",), "ls": ("list",)},
    "event": {"fire send emit": ("publish",), "watch listen list": ("subscribe",)},
    "service": {"add": ("register",), "del delete rm remove": ("deregister",), "get": ("resolve",), "ls": ("list",)},
    "members": {"add": ("join",), "del delete rm remove force-leave": ("forget",), "ls": ("list",)},
    "key": {"create generate": ("new",), "ls": ("list",)},
    "token": {"add create": ("new",), "del delete rm remove": ("revoke",), "ls": ("list",)},
    "config": {"validate test": ("check",), "get list show dump": ("print",)},
}
"""By command group: the words of other tools, and the commands that do their job here."""

OTHER_USES = {
    "set": "To write a key, use 'kv put'",
    "key": "For stored keys, use 'kv'",
    "event": "To send an event, use 'event publish'",
    "query": "To send a query, use 'query ask'",
}
"""The groups whose names are complete commands elsewhere, as in `set KEY VALUE`, or mean something else there."""

OPTIONS = {
    "o w format write-out json": ("--output",),
    "p port bind listen": ("--peer-listen", "--client-listen", "--address"),
    "addr endpoint endpoints host server u url": ("--address",),
    "client rpc-addr listen-client-urls grpc-port": ("--client-listen", "--address"),
    "http-addr http-port ui": ("--http-listen", "--address"),
    "listen-peer-urls serf-lan-port": ("--peer-listen",),
    "initial-advertise-peer-urls": ("--advertise",),
    "advertise-client-urls": ("--advertise-client",),
    "dns-port": ("--dns-listen",),
    "id name node": ("--node-id",),
    "initial-cluster peers replicaof retry-join seed seeds": ("--join",),
    "datacenter dc": ("--cluster", "--zone"),
    "node-meta": ("--tag",),
    "encrypt keyring-file": ("--cluster-key-file",),
    "c config-dir config-file": ("--config",),
    "dir snapshot": ("--data-dir",),
    "r recurse recursive": ("--prefix",),
    "keys": ("--keys-only",),
    "delimiter": ("--separator",),
    "order": ("--reverse",),
    "ex expire lease": ("--ttl",),
    "ca-file cacert": ("--tls-ca",),
    "cert client-cert": ("--tls-cert",),
    "client-key key": ("--tls-key",),
    "a password token user": ("--token-file",),
    "y force": ("--yes",),
    "v": ("--version",),
}
"""The options of other tools, without dashes, and the options that do their job in some command."""

OTHER_COMMANDS = {("kv get", word): "kv list" for word in ("prefix", "recurse", "keys", "keys-only")} | {
    ("kv list", "prefix"): "kv list PREFIX",
    ("kv list", "recurse"): "kv list PREFIX",
    ("kv watch", "prefix"): "kv watch PREFIX",
    ("kv put", "cas"): "kv apply",
    ("kv put", "nx"): "kv create",
    ("node", "dev"): "node",
}
"""By command and option: the command line that does the option's job."""


def translate_command(group: str, word: str) -> list[str]:
    """Return the commands of a group that do the job of another tool's command. The top level is the group ""."""
    return _look_up(COMMANDS.get(group, {}), word)


def suggest_options(command: str, given: str, options: Collection[str]) -> list[str]:
    """Return what the user may have meant by an unknown option of a command such as "kv get"."""
    word = given.lstrip("-").lower()
    if f"--{word}" in options:  # programs in Go take long options with one dash
        return [f"--{word}"]
    if other := OTHER_COMMANDS.get((command, word)):
        return [other]
    return [option for option in _look_up(OPTIONS, word) if option in options] or suggest_names(f"--{word}", options)


def suggest_names(given: str, names: Collection[str]) -> list[str]:
    """Return the name that was mistyped, or else the names that were abbreviated."""
    if found := find_misspelled(given, names):
        return [found]
    word = given.lstrip("-").lower()
    return [name for name in names if len(word) > 2 and f"-{word}" in f"-{name}"]


def format_question(suggestions: Collection[str]) -> str:
    """Return the clause that offers suggestions."""
    return f"did you mean {' or '.join(map(repr, suggestions))}?"


def _look_up(table: Mapping[str, tuple[str, ...]], word: str) -> list[str]:
    return [found for words, meant in table.items() if word.lower() in words.split() for found in meant]
