"""Stores a token in the Secrets of a Helm release, through kubectl, so that the user's own context applies."""

import base64
import hashlib
import json
import re
import subprocess
import time
from collections.abc import Mapping
from typing import Any

import click
lazy from cryptography import x509

from gossip_grpc.cli.exits import EXIT_USAGE, fail, warn
from gossip_grpc.cli.termination import on_termination
from gossip_grpc.common.platforms.environment import received_environment
lazy from gossip_grpc.process.security import cluster_key

_ACCESS_FILE = "access.toml"

_OWNER_LABEL = "gossip-grpc/nodes"
"""On a token's Secret: the StatefulSet or DaemonSet that accepts the token."""

_RELOAD_TIME = 7.0
"""Seconds until the nodes use a new access file: the kubelet writes the file, and a node checks it every 5 s."""

_OBJECT_NAME = re.compile(r"[a-z0-9]([-a-z0-9.]*[a-z0-9])?")


class KubernetesRelease:
    """The nodes of one release of the chart, and their access file.

    Args:
        target: NAME or NAMESPACE/NAME of the StatefulSet or DaemonSet.

    Attributes:
        access_secret: the name of the Secret with the access file.
        access_text: the current access file.
    """

    def __init__(self, target: str) -> None:
        namespace, _, name = target.rpartition("/")
        if not all(map(_OBJECT_NAME.fullmatch, (namespace or "default", name))):
            fail(f"--kubernetes is {target!r}; expected NAME or NAMESPACE/NAME", code=EXIT_USAGE)
        self._kubectl = ["kubectl", *([f"--namespace={namespace}"] if namespace else [])]
        nodes = self._get_object("statefulset", name) or self._get_object("daemonset", name)
        if nodes is None:
            fail(f"there is no StatefulSet or DaemonSet {target}; check the name, the namespace and kubectl's context")
        self._name = name
        self._selector = ",".join(map("=".join, nodes["spec"]["selector"]["matchLabels"].items()))
        pod = nodes["spec"]["template"]["spec"]
        self._variables = {each["name"]: each.get("value") for each in pod["containers"][0].get("env", ())}
        names = _list_security_secrets(nodes)
        if "GOSSIP_ACCESS_FILE" not in self._variables or not names:
            fail(f"{target} accepts no tokens; upgrade its release with --set security.tokens=true", code=EXIT_USAGE)
        *self._tls_secrets, self.access_secret = names
        self._access = self._get_object("secret", self.access_secret)
        self.access_text = _read_entry(self._access, _ACCESS_FILE).decode()

    def store_token(self, name: str, token: str, access_text: str) -> None:
        """Replace the access file, and store the token with the CA certificate in the Secret `name`."""
        if not _OBJECT_NAME.fullmatch(name) or name in (*self._tls_secrets, self.access_secret):
            fail(f"{name!r} cannot name the token's Secret; use a --name of a-z, 0-9 and -", code=EXIT_USAGE)
        self._get_token_secret(name, "nothing was changed")  # fails before the access file changes
        entries = {"token": token.encode(), **self._read_authorities()}

        def write_token() -> None:
            existing = self._get_token_secret(name, "the access file has a new token that no Secret has")
            self._write_secret(name, existing, entries, {_OWNER_LABEL: self._name})

        self._write_access_file(access_text)
        # However the command ends from here on, `token revoke --keep-newest` must not keep a token that no Secret has.
        with on_termination(write_token):
            try:
                if self._annotate_pods(access_text):  # an application may use the token as soon as it is written
                    click.echo(
                        f"waiting {_RELOAD_TIME:g} s for the nodes to reload their access file; "
                        "Ctrl-C stores the token at once",
                        err=True,
                    )
                    time.sleep(_RELOAD_TIME)
            finally:
                write_token()

    def _get_token_secret(self, name: str, outcome: str) -> Any:
        """Return a token's Secret if it exists, and fail if this release must not replace it."""
        if (existing := self._get_object("secret", name)) and (owner := self._find_other_owner(existing)):
            fail(
                f"the Secret {name} {owner}, so {outcome}. Choose another with --secret, or delete it if no "
                "application uses it",
                code=EXIT_USAGE,
            )
        return existing

    def _find_other_owner(self, secret: Any) -> str:
        """Say whose Secret this is, unless it is this release's or unused. A Secret may lack the label."""
        if owner := (secret["metadata"].get("labels") or {}).get(_OWNER_LABEL):
            return "" if owner == self._name else f"belongs to {owner}"
        if any(_read_entry(secret, entry) for entry in ("cluster.key", "tls.key", _ACCESS_FILE)):
            return "has the files of other nodes"
        token = _read_entry(secret, "token").strip()
        if not token or (sha256 := hashlib.sha256(token).hexdigest()) in self.access_text:
            return ""
        # The token was revoked, unless it is for other nodes. Two releases may have the same CA.
        own, stored = self._read_authorities().get("ca.crt", b""), _read_entry(secret, "ca.crt")
        if own != stored and _list_public_keys(own).isdisjoint(_list_public_keys(stored)):
            return f"has a token and a CA that {self._name} does not know"
        for nodes in json.loads(self._run_kubectl("get", "statefulsets,daemonsets", "--output=json"))["items"]:
            names = _list_security_secrets(nodes)
            if names and sha256.encode() in _read_entry(self._get_object("secret", names[-1]), _ACCESS_FILE):
                return f"belongs to {nodes['metadata']['name']}"
        return ""

    def store_access_file(self, text: str) -> None:
        """Replace the access file, and have it delivered to the pods."""
        self._write_access_file(text)
        self._annotate_pods(text)

    def _write_access_file(self, text: str) -> None:
        self._write_secret(self.access_secret, self._access, {_ACCESS_FILE: text.encode()}, {})

    def _annotate_pods(self, access_text: str) -> bool:
        """Make the kubelet update the pods' files at once, and return whether there is any such pod."""
        mark = hashlib.sha256(access_text.encode()).hexdigest()[:8]
        command = ["annotate", "pods", f"--selector={self._selector}", "--overwrite", f"gossip-grpc/access-file={mark}"]
        done = subprocess.run([*self._kubectl, *command], capture_output=True, check=False, env=received_environment())
        if done.returncode:
            warn("the nodes' pods cannot be annotated, so they may take two minutes to get the change")
        return b" annotated" in done.stdout

    def _read_authorities(self) -> dict[str, bytes]:
        """Return `ca.crt` for clients; nothing if the nodes use no TLS."""
        if not self._tls_secrets:
            return {}
        secret = self._get_object("secret", self._tls_secrets[0])
        if "GOSSIP_CLUSTER_KEY_FILE" not in self._variables:
            return {"ca.crt": _read_entry(secret, "ca.crt")}
        try:
            keys = cluster_key.parse_keys(_read_entry(secret, "cluster.key").decode(errors="replace"))
        except ValueError as error:
            fail(f"cluster.key in the Secret {self._tls_secrets[0]}: {error}")
        return {"ca.crt": b"".join(cluster_key.Authority(key).pem for key in keys)}

    def _get_object(self, kind: str, name: str) -> Any:
        return json.loads(self._run_kubectl("get", kind, name, "--ignore-not-found", "--output=json") or "null")

    def _write_secret(self, name: str, existing: Any, entries: Mapping[str, bytes], labels: dict[str, str]) -> None:
        """Create a Secret, or change some of its entries. This fails if the Secret has changed since it was read."""
        secret = existing or {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}}
        secret["metadata"]["labels"] = (secret["metadata"].get("labels") or {}) | labels
        data = secret.get("data", {}) | {entry: base64.b64encode(value).decode() for entry, value in entries.items()}
        self._run_kubectl("replace" if existing else "create", "--filename=-", text=json.dumps(secret | {"data": data}))

    def _run_kubectl(self, *arguments: str, text: str = "") -> str:
        try:
            done = subprocess.run(
                [*self._kubectl, *arguments],
                input=text,
                capture_output=True,
                encoding="utf-8",
                check=False,
                env=received_environment(),
            )
        except OSError as error:
            fail(f"--kubernetes needs kubectl on PATH: {error.strerror}", code=EXIT_USAGE)
        if done.returncode:
            fail(f"kubectl {arguments[0]} failed:", *done.stderr.strip().splitlines()[-3:])
        return done.stdout.strip()


def _list_security_secrets(nodes: Any) -> list[str]:
    """Return the names of the Secrets that a StatefulSet or DaemonSet mounts. That of an access file is the last."""
    volumes = nodes["spec"]["template"]["spec"].get("volumes", ())
    volume: Any = next((each for each in volumes if each["name"] == "security"), {})
    return [source["secret"]["name"] for source in volume.get("projected", {}).get("sources", ()) if "secret" in source]


def _list_public_keys(pem: bytes) -> set[bytes]:
    """Identify CAs by their keys, because a certificate may be signed again."""
    try:
        certificates = x509.load_pem_x509_certificates(pem)
    except ValueError:
        return set()
    return {x509.SubjectKeyIdentifier.from_public_key(each.public_key()).digest for each in certificates}


def _read_entry(secret: Any, name: str) -> bytes:
    return base64.b64decode((secret or {}).get("data", {}).get(name, ""))
