"""A Socket.IO server under gevent and eventlet, however they have patched the process."""

import asyncio
import json
import signal
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection

import pytest

from gossip_grpc.integrations.socketio import GossipManager
from tests.integrations.app_servers import ROOT
from tests.support import processes
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE

pytestmark = pytest.mark.long

CREATE = """
import sys, socketio
from gossip_grpc.integrations.socketio import GossipManager

server = socketio.Server(async_mode=sys.argv[1], client_manager=GossipManager(sys.argv[2], timeout=180))
server.on("chat", lambda _, text: server.emit("chat", text) or "sent")
"""
SERVE = """
if server.async_mode == "gevent":
    from gevent.pywsgi import WSGIServer
    http = WSGIServer(("127.0.0.1", 0), socketio.WSGIApp(server))
    http.start()
    print(http.server_port, flush=True)
    http.serve_forever()
else:
    import eventlet.wsgi
    listener = eventlet.listen(("127.0.0.1", 0))
    print(listener.getsockname()[1], flush=True)
    eventlet.wsgi.server(listener, socketio.WSGIApp(server))
"""
PROGRAMS = {
    "gevent unpatched": CREATE,
    "gevent patched": "import gevent.monkey; gevent.monkey.patch_all()" + CREATE,
    "gevent patched late": CREATE + "import gevent.monkey; gevent.monkey.patch_all()",
    "gevent with native threads": "import gevent.monkey; gevent.monkey.patch_all(thread=False)" + CREATE,
    "eventlet unpatched": CREATE,
    "eventlet with native threads": "import eventlet; eventlet.monkey_patch(thread=False)" + CREATE,
}


class PollingUser:
    """A Socket.IO client that uses HTTP long-polling, so that each step needs a responsive server."""

    def __init__(self, port: int) -> None:
        self._port, self._path = port, "/socket.io/?EIO=4&transport=polling"
        self._path += "&sid=" + json.loads(self.request().removeprefix("0"))["sid"]
        self.request("40")
        self.wait_for("sid")

    def request(self, packet: str | None = None) -> str:
        with closing(HTTPConnection("127.0.0.1", self._port, timeout=DEADLINE)) as connection:
            connection.request("POST" if packet else "GET", self._path, packet)
            response = connection.getresponse()
            assert response.status == 200
            return response.read().decode()

    def wait_for(self, text: str) -> None:
        while text not in self.request():
            self.request("3")  # in case that was a ping


@pytest.mark.parametrize("name", PROGRAMS)
async def test_a_server_exchanges_messages_and_outlasts_a_hung_node(name: str) -> None:
    async with processes.cluster(1) as [node], node.client() as client, asyncio.timeout(DEADLINE):
        addresses = f"{node.client_address},{closed_port()}"  # with two, the client checks them in the background
        server = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", PROGRAMS[name] + SERVE, name.partition(" ")[0], addresses),
            cwd=ROOT,
            stdout=subprocess.PIPE,
        )
        try:
            user = PollingUser(int(await server.stdout.readline()))
            with closing(GossipManager(node.client_address, write_only=True)) as emitter:
                emitter.emit("chat", "from afar")
            user.wait_for("from afar")
            async with client.event.subscribe("socketio/*") as messages:
                node.process.send_signal(signal.SIGSTOP)
                for number in range(3):
                    user.request(f'42{number}["chat",{number}]')
                    user.wait_for(f'43{number}["sent"]')
                node.process.send_signal(signal.SIGCONT)
                received: list[int] = []
                while len(received) < 3:
                    if event := (await anext(messages)).event:
                        received += event.json()["data"]
            assert received == [0, 1, 2]
        finally:
            server.kill()
            await server.communicate()


def test_a_server_does_not_start_if_eventlet_has_patched_threads() -> None:
    command = [sys.executable, "-c", "import eventlet; eventlet.monkey_patch()" + CREATE, "eventlet", closed_port()]
    result = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE, check=False)
    assert result.returncode == 1
    assert "call `eventlet.monkey_patch(thread=False)`" in result.stderr
