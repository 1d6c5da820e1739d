"""Runs the command line, and logs each module that a started node imports in its event loop."""

import asyncio
import contextlib
import json
import sys

from gossip_grpc import cli


class ImportReporter:
    """A finder that finds nothing. The test tells by the order of the log which imports belong to the start."""

    @staticmethod
    def find_spec(name, *_):
        with contextlib.suppress(RuntimeError):
            asyncio.get_running_loop()
            sys.stderr.write(json.dumps({"event": "imported", "module": name}) + "\n")


if __name__ == "__main__":
    mode = sys.get_lazy_imports()
    sys.set_lazy_imports("normal")
    _ = asyncio, contextlib, json  # a finder cannot resolve its own lazy imports
    sys.set_lazy_imports(mode)
    sys.meta_path.insert(0, ImportReporter)
    cli.main()
