"""Formats that nodes, clients and commands share: user input, session tokens and response conventions."""
