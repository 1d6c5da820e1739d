"""Uses every kind of client and node inside real application servers: `python -m tests.hosts.guest HOST [KIND...]`.

The parent process uses the named kinds and keeps them open. The server then starts a worker, which prints as JSON which
kinds work there. The environment variable NODE has the address of a node.
"""

import asyncio
import gc
import json
import multiprocessing
import os
import sys
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, closing
from importlib import import_module
from typing import Any

from gossip_grpc import AsyncClient, BlockingNode, Client, GossipError, Node
from tests.support.nodes import config
from tests.support.processes import DEADLINE

KINDS = ("Client", "AsyncClient", "Node", "BlockingNode")

_kept: dict[str, Any] = {}
_loops: dict[int, asyncio.AbstractEventLoop] = {}


def wait(work: Coroutine[Any, Any, Any] | None) -> None:
    """Run a coroutine, if one is given, in a per-process event loop that keeps running afterwards."""
    if work is not None:
        if os.getpid() not in _loops:
            loop = _loops[os.getpid()] = asyncio.new_event_loop()
            threading.Thread(target=loop.run_forever, daemon=True).start()
        asyncio.run_coroutine_threadsafe(work, _loops[os.getpid()]).result()


def make(kind: str) -> Any:
    if "Client" in kind:
        return (Client if kind == "Client" else AsyncClient)(os.environ["NODE"], timeout=DEADLINE)
    node: Any = (Node if kind == "Node" else BlockingNode)(config())
    wait(node.start())
    return node


def end(made: Any) -> None:
    wait(made.stop() if hasattr(made, "stop") else made.close())


async def use_async(made: AsyncClient | Node) -> None:
    await asyncio.gather(*(made.counter.add("uses") for _ in range(4)))
    async with made.register("web", 80), aclosing(made.watch()) as events:
        await anext(events)


def use(made: Any) -> None:
    """Make calls and open streams. For a node, also do so through its client port."""
    if isinstance(made, AsyncClient | Node):
        wait(use_async(made))
    else:
        made.counter.add("uses")
        with made.register("web", 80), closing(made.watch()) as events:
            next(events)
    if isinstance(made, Node | BlockingNode):
        with Client(made.client_address, timeout=DEADLINE) as client:
            use(client)


def outcome(kind: str, made: Any = None) -> str:
    try:
        use(made := made or make(kind))
    except GossipError as error:
        return str(error)
    finally:
        if made is not None:
            end(made)
    return "works"


def work(kinds: tuple[str, ...] = KINDS) -> None:
    gc.collect()
    found = {f"inherited {kind}": outcome(kind, made) for kind, made in _kept.items()}
    found |= {kind: outcome(kind) for kind in kinds}
    os.write(1, f"{json.dumps(found)}\n".encode())


def process(method: str) -> None:
    worker = multiprocessing.get_context(method).Process(target=work)  # type: ignore[attr-defined]  # all have it
    worker.start()
    worker.join()
    assert worker.exitcode == 0
    for kind, made in _kept.items():
        assert outcome(kind, made) == "works"


def fork_after_the_end() -> None:
    while _kept:
        end(_kept.popitem()[1])
    process("fork")


def threads() -> None:
    with ThreadPoolExecutor() as pool:
        pool.submit(work).result()


def application() -> Callable[..., None]:
    """The application factory that a web server calls in its worker."""
    work()
    return lambda *_: None


def gunicorn() -> None:
    sys.argv[1:] = [
        "--bind=127.0.0.1:0",
        "--log-level=error",
        "--timeout=0",
        "--no-control-socket",
        "__main__:application()",
    ]
    import_module("gunicorn.app.wsgiapp").run()


def uvicorn() -> None:
    options = {"port": 0, "lifespan": "off", "log_level": "error", "reload_dirs": "tests/hosts"}
    import_module("uvicorn").run("tests.hosts.guest:application", factory=True, reload=True, **options)


def celery() -> None:
    app = import_module("celery").Celery(broker="memory://")
    app.conf.worker_proc_alive_timeout = DEADLINE
    app.task(work).delay()
    app.worker_main(["--quiet", "worker", "--pool=prefork", "--concurrency=1", "--loglevel=error"])


def opentelemetry() -> None:
    instrumentation = import_module("opentelemetry.instrumentation.grpc")
    for name in ("GrpcAioInstrumentorServer", "GrpcAioInstrumentorClient", "GrpcInstrumentorClient"):
        getattr(instrumentation, name)().instrument()
    work()


def sentry() -> None:
    integration = import_module("sentry_sdk.integrations.grpc").GRPCIntegration()
    import_module("sentry_sdk").init(dsn="", integrations=[integration], default_integrations=False)
    work()


def gevent() -> None:
    import_module("grpc.experimental.gevent").init_gevent()
    work()


if __name__ == "__main__":
    host, *parents = sys.argv[1:]
    for parent in parents:
        use(_kept.setdefault(parent, make(parent)))
    if host in multiprocessing.get_all_start_methods():
        process(host)
    else:
        globals()[host]()
