"""A cluster DNS for services and their pods, fed from the API server: `python names.py DIR ADDRESS`.

Queries for the domain `gossip` are forwarded to a service with a port named `dns`, as in docs/kubernetes.md.
"""

import http.client
import json
import signal
import ssl
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

folder, address = Path(sys.argv[1]), sys.argv[2]
token = (folder / "tokens").read_text().partition(",")[0]
insecure = ssl.create_default_context()
insecure.check_hostname, insecure.verify_mode = False, ssl.CERT_NONE


def items(path: str) -> Any:
    """All objects of a kind."""
    connection = http.client.HTTPSConnection(address, 6443, timeout=60, context=insecure)
    try:
        connection.request("GET", path, headers={"Authorization": f"Bearer {token}"})
        return json.load(connection.getresponse())["items"]
    finally:
        connection.close()


def records() -> tuple[list[str], list[str]]:
    """Lines of a hosts file, and other servers.

    A service has one address; a headless one has those of its pods, which have names, too. To simulate late DNS, a
    ConfigMap with the label `withhold-dns` hides the headless service of the same name.
    """
    lines, others = [], []
    withheld = {each["metadata"]["name"] for each in items("/api/v1/configmaps?labelSelector=withhold-dns")}
    for each in items("/api/v1/services"):
        if any(port.get("name") == "dns" for port in each["spec"]["ports"]):
            others.append(f"server=/gossip/{each['spec']['clusterIP']}")
        if each["spec"]["clusterIP"] != "None":
            zone = f"{each['metadata']['namespace']}.svc.cluster.local"
            lines.append(f"{each['spec']['clusterIP']} {each['metadata']['name']}.{zone}")
    for each in items("/apis/discovery.k8s.io/v1/endpointslices?labelSelector=service.kubernetes.io/headless"):
        zone = f"{each['metadata']['namespace']}.svc.cluster.local"
        name = f"{each['metadata']['labels']['kubernetes.io/service-name']}.{zone}"
        if name.partition(".")[0] in withheld:
            continue
        for endpoint in each["endpoints"] or []:
            if endpoint["conditions"].get("ready", True):  # always true if the service publishes unready addresses
                own = f" {endpoint['hostname']}.{name}" if endpoint.get("hostname") else ""
                lines += [f"{target} {name}{own}" for target in endpoint["addresses"]]
    return lines, others


hosts, servers, settings = folder / "hosts", folder / "servers", folder / "dnsmasq.conf"
hosts.touch()
servers.touch()
settings.write_text(
    f"listen-address={address}\nbind-interfaces\nno-resolv\nno-hosts\nlocal=/cluster.local/\naddn-hosts={hosts}\n"
    f"servers-file={servers}\nuser=root\n"
)
# The first reload may be requested before dnsmasq has installed its handler, and must not kill it.
signal.signal(signal.SIGHUP, signal.SIG_IGN)
server = subprocess.Popen(["dnsmasq", "--keep-in-foreground", f"--conf-file={settings}", "--pid-file="])
before: tuple[list[str], list[str]] = [], []
while server.poll() is None:
    try:
        now = records()
    except (OSError, KeyError) as error:  # the API server is busy
        print(repr(error), flush=True)
        now = before
    if now != before:
        before = now
        for file, lines in zip((hosts, servers), now, strict=True):
            file.write_text("\n".join(lines) + "\n")
        server.send_signal(signal.SIGHUP)
    time.sleep(0.5)
sys.exit(f"dnsmasq has exited with {server.returncode}")
