"""The backends that count at a node: a daemon, or a node that is embedded in this process.

backends.py decides on hits, ledger.py has the hits and allowances of one process, and reporter.py the thread that
exchanges them with the node through calls.py. node/server/allowances.py explains why the limit stays exact.
"""
