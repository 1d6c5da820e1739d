"""Adapters that plug a cluster into other libraries and protocols.

Each module needs the optional extra of the same name. A node imports none of them.
"""
