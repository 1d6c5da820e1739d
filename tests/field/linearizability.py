"""Histories of conditional writes, which the program in porcupine/ checks. That needs Go."""

import json
import subprocess
from collections import Counter
from pathlib import Path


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

    def add_final_read(self, time, values):
        """Require the values that the nodes have converged on."""
        keys = {key for call in self.calls for key in (*call["conditions"], *call["writes"])}
        self.add_call(time, time, {key: values.get(key, "") for key in keys}, {})

    def is_linearizable(self):
        folder = Path(__file__).with_name("porcupine")
        verdict = subprocess.check_output(
            ["go", "run", "."], cwd=folder, input=json.dumps(self.calls), text=True
        ).strip()
        assert verdict in ("Ok", "Illegal"), "Porcupine has timed out"
        return verdict == "Ok"
