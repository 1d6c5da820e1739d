"""Histories of conditional writes, which the program in porcupine/ checks. That needs Go."""

import json
import subprocess
from collections import Counter
from pathlib import Path


def collect_keys(call):
    return {*call["conditions"], *call["writes"]}


class History:
    """The calls that had, or may have had, a result. An empty value means that a key is absent."""

    def __init__(self):
        self.calls = []
        self.counts = Counter()

    def add_call(self, called, returned, conditions, writes, outcome="ok", conflict=""):
        """Times are in seconds. Any outcome other than `ok`, `conflict` and `unknown` is a rejection."""
        self.counts[outcome] += 1
        if outcome in ("ok", "conflict", "unknown"):
            times = {"called": round(called * 1e9), "returned": round(returned * 1e9)}
            self.calls.append(
                times | {"conditions": conditions, "writes": writes, "outcome": outcome, "conflict": conflict}
            )

    def add_read(self, called, returned, values):
        """Add a linearizable read."""
        self.add_call(called, returned, values, {})
        self.counts["ok"] -= 1  # the tests count the writes of their workload

    def add_final_read(self, time, values):
        """Require the values that the nodes have converged on."""
        for keys in self._group_keys():
            self.add_read(time, time, {key: values.get(key, "") for key in keys})

    def is_linearizable(self):
        # Calls without a common key cannot affect each other, but one search would try all their interleavings.
        histories = [[call for call in self.calls if collect_keys(call) & keys] for keys in self._group_keys()]
        folder = Path(__file__).with_name("porcupine")
        verdict = subprocess.check_output(
            ["go", "run", "."], cwd=folder, input=json.dumps(histories), text=True
        ).strip()
        assert verdict in ("Ok", "Illegal"), "Porcupine has timed out"
        return verdict == "Ok"

    def _group_keys(self):
        """Return disjoint sets of keys, such that each call stays within one set."""
        groups = []
        for keys in map(collect_keys, self.calls):
            joined = keys.union(*(group for group in groups if group & keys))
            groups = [group for group in groups if not group & keys] + [joined]
        return groups
