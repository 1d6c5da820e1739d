"""Declares the web UI's files and the host table's node to PyInstaller."""  # noqa: N999  PyInstaller chooses the name

from pathlib import Path

datas = [(str(Path(__file__).parent / "assets"), "gossip_grpc/web/assets")]
hiddenimports = ["gossip_grpc.integrations.host.__main__"]
