"""Tests the guarantees of docs/guarantees.md on real nodes under real faults, from the clients' point of view.

    python -m tests.field --seconds 600 --seed 7

A run is a sequence of *acts*. In each act, clients work while a few faults are injected. Then all faults are healed,
the nodes must converge, and each guarantee is checked. The seed determines the faults, their targets and their timing.

| file | purpose |
| --- | --- |
| `faults.py` | generates the fault schedule of a seed, and injects the faults |
| `world.py` | runs each node on its own host, with its own disk |
| `workloads.py` | the clients, which record their calls and the results |
| `history.py` | the recorded history |
| `promises.py` | checks a history, without access to the nodes |
| `run.py` | runs the acts |

`python -m tests.field.compare` plays fixed acts on two releases, beside an application, and reports what got worse.

| file | purpose |
| --- | --- |
| `deployments.py`, `events.py` | the scenarios |
| `application/` | the application, which runs with the client libraries of a release |
| `builds.py` | unpacks and compiles a release |
| `machines.py` | starts the application, and collects its samples |
| `side.py` | runs the scenarios of one release in one deployment, and stores `observations.py` |
| `regressions.py` | decides what got worse |
| `compare.py` | runs both sides, and prints the verdicts |
"""
