"""Records the stored data of this checkout, for each release: `python -m tests.compatibility.stored`."""

import asyncio
import json
import subprocess
import tarfile
import tempfile
from pathlib import Path

from gossip_grpc.node.storage import schema
from tests.compatibility.stored import FOLDER
from tests.compatibility.stored.recorders import RUNNING
from tests.compatibility.stored.recorders.data import record_data
from tests.compatibility.stored.recorders.history import record_history
from tests.compatibility.stored.recorders.voters import record_voters


def main() -> None:
    """Add the recordings of the checkout."""
    commit = subprocess.check_output(["git", "rev-parse", "--short=7", "HEAD"], text=True).strip()
    recorders = {
        FOLDER / f"{schema.DISK_FORMAT}-{commit}": record_data,
        FOLDER / "history" / commit: record_history,
        FOLDER / "voters" / commit: record_voters,
    }
    for target, record in recorders.items():
        target.parent.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory() as name:
            held = asyncio.run(record(Path(name)))
            with tarfile.open(f"{target}.tar.xz", "w:xz") as archive:
                for path in sorted(Path(name).iterdir()):
                    if path.name != RUNNING:
                        archive.add(path, path.name)
        Path(f"{target}.json").write_text(json.dumps(held, indent=1, ensure_ascii=False, sort_keys=True) + "\n")
        print(f"written: {target}.tar.xz and {target}.json; commit both")


if __name__ == "__main__":
    main()
