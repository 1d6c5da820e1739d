"""Runs before a PyInstaller application, and runs a host table's node instead if the bundle was started for that."""

import sys
from importlib import import_module

if sys.argv[1:] == ["-m", "gossip_grpc.node.host_node"]:
    sys.exit(import_module("gossip_grpc.node.host_node.__main__").main())
