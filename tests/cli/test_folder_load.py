"""`kv load` makes a prefix equal to a folder, as Git, editors and Kubernetes leave it."""

import asyncio
import json
import os
import subprocess
from pathlib import Path

import pytest

from gossip_grpc.cli import folder_keys, folder_load
from gossip_grpc.client import Client
from gossip_grpc.client.operations.locks import release_lock
from tests.cli.test_bulk import command
from tests.cli.test_history import read_all
from tests.cli.test_unsynced_node import without_seeds
from tests.support.nodes import cluster

OLD = {"app/same": "1", "app/edited": "old", "app/gone": "x", "apple": "fruit"}
FILES = {"same": "1", "edited": "new", "db/host": "ü\r\n"}
NEW = {"app/same": "1", "app/edited": "new", "app/db/host": "ü\r\n", "apple": "fruit"}

posix_only = pytest.mark.skipif(os.name != "posix", reason="needs links, pipes and names of any bytes")


def fill(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content if isinstance(content, bytes) else content.encode())
    return folder


async def sync(node, folder, *options):
    return await command(node, "load", str(folder), "--prefix", "app/", "--prune", *options)


async def read_dots(node):
    return {entry.key: entry.dot async for entry in node.kv.list()}


@pytest.fixture
async def node(node):
    await node.kv.put_many(OLD)
    return node


async def test_only_the_difference_is_written(node, tmp_path):
    before = await read_dots(node)
    done = await sync(node, fill(tmp_path, FILES | {"logo": b"\x89PNG\0", "empty": ""}))
    assert (done.exit_code, done.output) == (0, "4 keys written, 1 deleted, 1 unchanged\n")
    assert await read_all(node) == NEW | {"app/logo": b"\x89PNG\0", "app/empty": ""}
    after = await read_dots(node)
    assert after["app/same"] == before["app/same"]
    again = json.loads((await sync(node, tmp_path, "--output", "json")).stdout)
    assert (again["changes"], again["unchanged"], await read_dots(node)) == ([], 5, after)


async def test_nothing_is_deleted_without_prune(node, tmp_path):
    await command(node, "load", str(fill(tmp_path, FILES)), "--prefix", "app/")
    assert await read_all(node) == OLD | NEW


async def test_a_dry_run_reports_drift_by_its_exit_code(node, tmp_path):
    done = await sync(node, fill(tmp_path, FILES), "--dry-run", "--output", "json")
    changes = {one["key"]: one["change"] for one in json.loads(done.stdout)["changes"]}
    assert (done.exit_code, changes) == (0, {"app/db/host": "create", "app/edited": "overwrite", "app/gone": "delete"})
    drift = await sync(node, tmp_path, "--dry-run", "--exit-code")
    assert (drift.exit_code, '"old" -> "new"' in drift.stdout, await read_all(node)) == (1, True, OLD)
    await sync(node, tmp_path)
    assert (await sync(node, tmp_path, "--dry-run", "--exit-code")).exit_code == 0
    await node.kv.put("app/same", "1", ttl=900)
    assert (await sync(node, tmp_path, "--dry-run", "--exit-code")).exit_code == 1


@pytest.mark.parametrize("files", [None, {}, {".git/HEAD": "x", ".gitkeep": "", "a~": "x"}])
async def test_an_empty_or_missing_folder_prunes_nothing(node, tmp_path, files):
    if files is not None:
        (tmp_path / "config" / "empty").mkdir(parents=True)
        fill(tmp_path / "config", files)
    assert ((await sync(node, tmp_path / "config")).exit_code, await read_all(node)) == (2, OLD)


async def test_hidden_files_and_backups_are_neither_loaded_nor_pruned(node, tmp_path):
    quiet = dict.fromkeys([".git/config", ".gitignore", "db/.DS_Store", "Thumbs.db"], "x")
    assert (await sync(node, fill(tmp_path, FILES | quiet))).stderr == ""
    await node.kv.put_many(kept := {"app/.env": "kept", "app/.ssh/id": "kept"})
    await node.kv.put("app/.other", "has no file")
    fill(tmp_path, dict.fromkeys([".env", ".ssh/id", "same~", "#same#", "db/.host.swp", "a.BAK", "a.orig"], "x"))
    done = await sync(node, tmp_path)
    assert ("skipped 7 hidden or backup files" in done.stderr, await read_all(node)) == (True, NEW | kept)


def mount(folder, version, files):
    """Lay out or update a volume as the kubelet does."""
    fill(folder / version, files)
    (folder / "..data_tmp").symlink_to(version)
    (folder / "..data_tmp").replace(folder / "..data")
    for name in {name.partition("/")[0] for name in files} - {path.name for path in folder.iterdir()}:
        (folder / name).symlink_to(f"..data/{name}")


@posix_only
async def test_a_mounted_config_map_is_read_even_before_its_links_are_updated(node, tmp_path):
    mount(tmp_path, "..2027_01_01", {"gone": "x"})
    mount(tmp_path, "..2027_01_02", FILES)
    (tmp_path / "edited").unlink()
    assert ((await sync(node, tmp_path)).stderr, await read_all(node)) == ("", NEW)


@posix_only
async def test_volumes_and_files_inside_a_mounted_config_map_are_read(node, tmp_path):
    mount(tmp_path, "..1", {"same": "1"})
    mount(tmp_path / "db", "..1", {"host": FILES["db/host"]})
    fill(tmp_path, {"edited": "new"})
    assert ((await sync(node, tmp_path)).stderr, await read_all(node)) == ("", NEW)


@pytest.mark.parametrize("left", [".git", "lost+found/.x", "deeper/.hidden", None])
@pytest.mark.parametrize("options", [(), ("--dry-run",)])
async def test_a_subfolder_without_files_prunes_nothing(node, tmp_path, left, options):
    await node.kv.put("app/db/host", "kept")
    (fill(tmp_path, {"edited": "new"} | ({f"db/{left}": ""} if left else {})) / "db").mkdir(exist_ok=True)
    done = await sync(node, tmp_path, *options)
    assert (done.exit_code, "submodule" in done.stderr) == (2, True)
    assert await read_all(node) == OLD | {"app/db/host": "kept"}


async def test_a_subfolder_may_be_empty_if_it_is_marked_or_has_no_keys(node, tmp_path):
    await node.kv.put("app/emptied/a", "x")
    (fill(tmp_path, FILES | {"emptied/.gitkeep": ""}) / "unused").mkdir()
    assert ((await sync(node, tmp_path)).exit_code, await read_all(node)) == (0, NEW)


@pytest.mark.real
async def test_a_sparse_checkout_prunes_only_if_it_has_all_files_of_the_folder(node, tmp_path):
    def git(line):
        settings = "-c", "user.name=test", "-c", "user.email=test@example.com"
        subprocess.run(["git", *settings, *line.split()], cwd=tmp_path, check=True, capture_output=True)

    fill(tmp_path, {f"config/{name}": text for name, text in FILES.items()} | {"config/web/a": "", "src/a": ""})
    for line in ("init", "add .", "commit -m first", "sparse-checkout set config"):
        git(line)
    assert (await sync(node, tmp_path / "config")).stdout == "3 keys written, 1 deleted, 1 unchanged\n"
    git("sparse-checkout set config/web")
    done = await sync(node, tmp_path / "config")
    assert (done.exit_code, "sparse checkout" in done.stderr) == (2, True)
    assert await read_all(node) == NEW | {"app/web/a": ""}


@posix_only
async def test_a_mount_that_is_updated_during_the_read_changes_nothing(node, tmp_path, monkeypatch):
    mount(tmp_path, "..1", {"a": "1"})
    monkeypatch.setattr(folder_keys, "decode_if_text", lambda content: mount(tmp_path, "..2", FILES) or content)
    assert ("was replaced" in (await sync(node, tmp_path)).stderr, await read_all(node)) == (True, OLD)


@posix_only
async def test_links_inside_the_folder_are_followed(node, tmp_path):
    folder = fill(tmp_path / "v1", FILES)
    (folder / "copy").symlink_to("db")
    (folder / "alias").symlink_to("same")
    (tmp_path / "current").symlink_to("v1")
    await sync(node, tmp_path / "current")
    assert await read_all(node) == NEW | {"app/copy/host": "ü\r\n", "app/alias": "1"}


@posix_only
@pytest.mark.parametrize(
    ("spoil", "message"),
    [
        (lambda path: path.symlink_to("../secret"), "outside the folder"),
        (lambda path: path.symlink_to(".git/config"), "hidden or outside"),
        (lambda path: path.symlink_to("missing"), "broken link"),
        (lambda path: path.symlink_to("."), "a folder that contains it"),
        (lambda path: os.mkfifo(path), "not a regular file"),  # noqa: PLW0108 - Windows has no mkfifo
        (lambda path: path.write_bytes(bytes(2**20 + 1)), "exceeds max_value_bytes"),
        (lambda path: Path(f"{path}\udce9").touch(), "not UTF-8"),
        (lambda path: fill(path, {"/".join(["n" * 200] * 3): ""}), "its key has 608 bytes"),
    ],
)
async def test_a_file_that_cannot_be_loaded_changes_nothing(node, tmp_path, spoil, message):
    fill(tmp_path, {"secret": "x", "config/.git/config": "x"})
    spoil(fill(tmp_path / "config", FILES) / "z")
    done = await sync(node, tmp_path / "config")
    assert (done.exit_code, message in done.stderr, await read_all(node)) == (2, True, OLD)


async def test_the_size_of_a_folder_is_bounded(node, tmp_path, monkeypatch):
    monkeypatch.setattr(folder_keys, "MAX_FOLDER_BYTES", 10_000)
    assert "is larger than" in (await sync(node, fill(tmp_path, {"a": "x" * 6_000, "b": "x" * 6_000}))).stderr


@pytest.mark.parametrize(
    "options", ["--prune", "--prune --all", "--prune --prefix app", "--prefix app\\", "--exit-code", "--skip 1"]
)
async def test_options_that_could_do_harm_or_nothing_are_rejected(node, tmp_path, options):
    done = await command(node, "load", str(fill(tmp_path, FILES)), *options.split())
    assert (done.exit_code, await read_all(node)) == (2, OLD)


async def test_a_file_cannot_prune(node, tmp_path):
    done = await sync(node, fill(tmp_path, {"a": '{"key": "app/a", "value": ""}'}) / "a")
    assert (done.exit_code, await read_all(node)) == (2, OLD)


async def test_a_concurrent_edit_fails_all_writes_and_deletes_together(node, tmp_path, monkeypatch):
    split = folder_load.split_batches

    def edit_and_split(*arguments):
        with Client(node.client_address) as other:
            other.kv.put("app/gone", "needed")
        return split(*arguments)

    monkeypatch.setattr(folder_load, "split_batches", edit_and_split)
    done = await sync(node, fill(tmp_path, FILES))
    assert (done.exit_code, await read_all(node)) == (7, OLD | {"app/gone": "needed"})


async def test_a_load_waits_for_another_and_compares_with_its_result(node, tmp_path):
    async with node.lock("app/.kv-load"):
        loading = asyncio.create_task(sync(node, fill(tmp_path, FILES)))
        while not (loading.done() or (await node.locks("app/"))[0].waiters):  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0.01)
        await node.kv.put_many({"app/same": "of the other load", "app/added": "x"})
    assert ((await loading).exit_code, await read_all(node), await node.locks()) == (0, NEW, [])


async def test_a_load_that_has_lost_its_turn_writes_nothing(node, tmp_path, monkeypatch):
    write = folder_load._write_batches  # noqa: SLF001 - the pause must lie between the comparison and the write

    def lose_and_write(client, batches, hold):
        client.run(release_lock(hold.name, hold.token))
        write(client, batches, hold)

    monkeypatch.setattr(folder_load, "_write_batches", lose_and_write)
    assert ((await sync(node, fill(tmp_path, FILES))).exit_code, await read_all(node)) == (8, OLD)


async def test_a_concurrent_edit_of_an_unchanged_key_is_reported(node, tmp_path, monkeypatch):
    split = folder_load.split_batches

    def edit_and_split(*arguments):
        with Client(node.client_address) as other:
            other.kv.put("app/same", "2")
        return split(*arguments)

    monkeypatch.setattr(folder_load, "split_batches", edit_and_split)
    done = await sync(node, fill(tmp_path, FILES))
    assert (done.exit_code, "has changed 'app/same'" in done.stderr) == (7, True)


@pytest.mark.parametrize(("count", "size", "steps"), [(97, 1, 1), (98, 1, 2), (2, 2**17, 1), (2, 2**20, 3)])
async def test_changes_beyond_one_batch_get_a_warning(node, tmp_path, count, size, steps):
    files = {str(number): "x" * size for number in range(count)}
    done = await sync(node, fill(tmp_path, files))
    assert await read_all(node) == {"apple": "fruit"} | {f"app/{name}": text for name, text in files.items()}
    assert f"in {steps} steps" in done.stderr if steps > 1 else not done.stderr


async def test_a_cluster_without_voters_gets_plain_writes(tmp_path):
    async with cluster(2) as (_, second):
        await second.kv.put_many(OLD)
        done = await sync(second, fill(tmp_path, FILES))
        assert (done.exit_code, "no voters" in done.stderr, await read_all(second)) == (0, True, NEW)


async def test_a_node_that_is_not_in_sync_is_no_basis_for_a_difference(tmp_path):
    async with without_seeds() as alone:
        await alone.wait_ready()
        assert (await sync(alone, fill(tmp_path, FILES), "--dry-run", "--exit-code")).exit_code == 3
        assert (await sync(alone, tmp_path, "--dry-run", "--exit-code", "--allow-unsynced")).exit_code == 1
