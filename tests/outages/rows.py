"""The rows of the outage matrix: how each application starts, and what shows that it has recovered."""

# ruff: noqa: ASYNC110  the applications are black boxes, which can only be polled

import asyncio
import shutil
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

from gossip_grpc import AsyncClient
from tests.outages import programs
from tests.outages.application import ROOT, Application
from tests.support.networks import CLIENT_PORT, Cluster, Host
from tests.support.ports import free_ports

PYTHON, DAY = sys.executable, 86_400
CLI = (PYTHON, "-m", "gossip_grpc")
MAX_RECORDS = 10_000
"""Above the records that the applications need themselves, most of which are a minute of events."""
TEMPLATE = "examples/integrations/traefik/routes.yml.j2"
TRAEFIK = shutil.which("traefik") or str(ROOT / ".tools" / "bin" / "traefik")


async def wait_flag(application: Application, witness: AsyncClient) -> None:
    await witness.kv.put("flags/new", "100")
    while b"['ann']" not in await application.output.readline():
        await asyncio.sleep(0.01)


async def wait_counted(prefix: str, window: int | None, _: Application, witness: AsyncClient) -> None:
    totals: set[int] = set()
    while len(totals) < 3:  # the first change may be a write that was queued during the fault
        options = {"window": window} if window else {}
        totals.add(sum([counter.value async for counter in witness.counter.list(prefix, **options)]))
        await asyncio.sleep(0.1)


async def wait_published(topic: str, _: Application, witness: AsyncClient) -> None:
    async with witness.event.subscribe(topic) as messages:
        while (await anext(messages)).event is None:
            pass


async def wait_online(_: Application, witness: AsyncClient) -> None:
    await witness.set.remove("online/lobby", "ann")
    while not await witness.set.get("online/lobby"):
        await asyncio.sleep(0.1)


async def wait_job(application: Application, witness: AsyncClient) -> None:
    while not await witness.get_lock("cleanup"):
        await asyncio.sleep(0.1)
    with suppress(TimeoutError):  # skip the earlier output
        await asyncio.wait_for(application.output.read(1 << 20), 0.01)
    while b"running" not in await application.output.readline():
        await asyncio.sleep(0.01)


async def wait_routed(service: str, application: Application, witness: AsyncClient) -> None:
    """Register the application's backend under a second name, and wait until both names lead to it."""
    while not (instances := await witness.resolve(service)):
        await asyncio.sleep(0.1)
    await witness.renew(f"{service}-new", instances[0].port, tags=instances[0].tags, ttl=600)
    await application.wait_serving(f"{service}-new")
    await application.wait_serving()


async def wait_site(prefix: str, application: Application, witness: AsyncClient) -> None:
    await witness.kv.put("flags/sale", "true")
    await wait_counted(prefix, DAY, application, witness)
    await application.wait_serving("sale")


def choose_port() -> str:
    return free_ports(1)[0].rpartition(":")[2]


def recipe(name: str, *arguments: str) -> list[str]:
    return [PYTHON, f"examples/recipes/{name}.py", *arguments]


def create_recipes(folder: Path) -> dict[str, Application]:
    one, other = choose_port(), choose_port()
    uvicorn = [PYTHON, "-m", "uvicorn", "examples.recipes.fastapi_workers:app", "--no-access-log", "--port", other]
    limiter = recipe("rate_limiting", one, "1000000", str(DAY))
    cache = recipe("cache_invalidation", str(folder))
    return {
        "feature flags": Application(recipe("feature_flags", "new", "ann"), wait_flag),
        "rate limiting": Application(limiter, partial(wait_counted, "ip/", DAY), port=one),
        "presence": Application(recipe("presence", "ann", "3"), wait_online),
        "cache invalidation": Application(cache, partial(wait_published, "invalidate/files"), prompt="name text"),
        "singleton job": Application(recipe("singleton_job", "0.2"), wait_job),
        "FastAPI": Application(uvicorn, partial(wait_counted, "visits", None), port=other),
    }


def create_limiters(folder: Path, nodes: Cluster, worker_host: Host) -> dict[str, Application]:
    daemons = "gossip://" + ",".join(f"{host.address}:{CLIENT_PORT}" for host in nodes.hosts.values())
    embedded = f"gossip+embedded://{','.join(nodes.seeds)}?cluster=default&insecure=on&data_dir={folder}/worker"
    flask, port = [PYTHON, "-c", programs.FLASK_LIMITER], choose_port()
    daemons += "?on_outage=local&key_prefix="
    embedded += f"&max_records={MAX_RECORDS}&on_outage=local&key_prefix=embedded"

    def counting(prefix: str, *command: str) -> Application:
        return Application(command, partial(wait_counted, prefix, DAY), prompt="get")

    return {
        **{
            f"Flask-Limiter, {mode}": counting(mode, *flask, daemons + mode, patch)
            for mode, patch in programs.PATCHES.items()
        },
        "Flask-Limiter, embedded": counting("embedded", *worker_host.command(), *flask, embedded, ""),
        "Flask-Limiter, without gossip": Application(
            [*flask, "memory://", ""], lambda application, _: application.wait_serving(), prompt="get"
        ),
        "limits.aio, short loops": counting("loops", PYTHON, "-c", programs.SHORT_LOOPS, daemons + "loops"),
        "slowapi": Application([PYTHON, "-c", programs.SLOWAPI, port], partial(wait_counted, "slowapi", DAY), port),
    }


def create_sites() -> dict[str, Application]:
    def serving(prefix: str, *arguments: str) -> Application:
        port = choose_port()
        command = [PYTHON, *(argument.replace("PORT", port) for argument in arguments)]
        recovery = partial(wait_site, prefix) if "django" in prefix else partial(wait_counted, prefix, DAY)
        return Application(command, recovery, port, env={"KEY_PREFIX": prefix})

    site = "tests.outages.django_site"
    gunicorn = ["-m", "gunicorn", f"{site}:wsgi", "--bind=127.0.0.1:PORT", "--preload", "--no-control-socket"]
    return {
        "Django, prefork": serving("django-prefork/", *gunicorn, "--threads=4"),
        "Django, gevent": serving("django-gevent/", *gunicorn, "--worker-class=gevent"),
        "Django, ASGI": serving("django-asgi/", "-m", "uvicorn", f"{site}:asgi", "--port=PORT", "--no-access-log"),
        "ASGI middleware": serving("asgi/", "-c", programs.ASGI_MIDDLEWARE, "PORT"),
    }


def create_socketio_servers() -> dict[str, Application]:
    return {
        f"Socket.IO, {mode}": Application(
            [PYTHON, "-c", programs.ASYNC_SOCKET_IO if mode == "asyncio" else programs.SOCKET_IO, mode],
            partial(wait_published, f"socketio/{mode}"),
            prompt="emit",
        )
        for mode in ("threading", "asyncio", "gevent", "eventlet")
    }


def create_routers(folder: Path, own_address: str) -> dict[str, Application]:
    xds, proxy, backend, routes = f"127.0.0.1:{choose_port()}", choose_port(), choose_port(), folder / "routes"
    routes.mkdir()
    traefik = [TRAEFIK, "--global.checkNewVersion=false", f"--entrypoints.web.address=127.0.0.1:{proxy}"]
    register = [*CLI, "service", "register", "site", backend, "--tag", "traefik"]
    return {
        "xDS": Application(
            [PYTHON, "-c", programs.XDS_CLIENT, xds],
            partial(wait_routed, "web"),
            prompt="web",
            helpers=[[*CLI, "xds", "--listen", xds], [PYTHON, "examples/integrations/xds/server.py", "a", own_address]],
            needs_instances=True,
        ),
        "Traefik": Application(
            [*traefik, f"--providers.file.directory={routes}"],
            partial(wait_routed, "site"),
            port=proxy,
            helpers=[
                [*CLI, "template", "--retry", TEMPLATE, str(routes / "routes.yml")],
                [*register, "--", PYTHON, "-m", "http.server", backend, "-b", own_address, "-d", str(routes)],
            ],
            needs_instances=True,
        ),
    }
