"""A node's replica: the store of all records, and the bookkeeping that replication needs.

Start with merge.py, which follows a chunk from a peer into the store (store.py). version_vector.py records which
writes the replica has seen. digests.py and origin_log.py find the records that a peer lacks, and tombstones.py decides
when a deletion may be purged.
"""
