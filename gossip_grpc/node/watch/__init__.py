"""Streams changes to clients: one log that all watchers share, and a view of it for each kind of watcher."""
