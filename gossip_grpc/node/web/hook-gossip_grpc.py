"""Declares the web UI's files to PyInstaller."""  # noqa: N999  PyInstaller chooses the name

from pathlib import Path

datas = [(str(Path(__file__).parent / "assets"), "gossip_grpc/node/web/assets")]
