"""Shares the node between its clients, and tells the operator who they are."""
