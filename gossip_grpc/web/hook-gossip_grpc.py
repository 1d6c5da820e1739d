"""Tells PyInstaller of the page's files, which no import leads to."""  # noqa: N999  PyInstaller chooses the name

from pathlib import Path

datas = [(str(Path(__file__).parent / "assets"), "gossip_grpc/web/assets")]
