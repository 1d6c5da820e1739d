"""Declares the host table's node to PyInstaller."""  # noqa: N999  PyInstaller chooses the name

hiddenimports = ["gossip_grpc.node.host_node.__main__"]
