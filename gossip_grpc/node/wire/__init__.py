"""Converts between protobuf messages and the core's types. No other package does."""
