"""Persists a node's state: an SQLite database in its data directory, written by one background thread.

* schema.py, migrations.py, row_codec.py: the tables, their earlier formats, and the mapping between records and rows
* checksums.py, integrity.py, log_frames.py: detect damaged rows
* data_directory.py, database_checks.py, connections.py: lock the directory, and validate and open its database
* writer.py: the thread that persists a running node's changes, and tracks which are durable
* backups.py: backup, restore and inspection

This package depends on the core's data types, but not on gRPC or the engine.
"""
