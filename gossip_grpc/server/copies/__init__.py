"""Confirmed copies: which other members hold a node's writes, and which writes exist nowhere else.

The nodes ask each other with built-in queries, because those reach members at any site, even behind NAT.
"""
