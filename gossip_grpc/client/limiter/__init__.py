"""The rate limiter of `counter.limiter()`, which decides most hits inside the caller's process.

limiter.py has the public class, ledger.py the hits and allowances of one process, and reporter.py the thread that
exchanges them with a node. server/allowances.py explains why the limit stays exact.
"""
