"""A generated workload through the public Python API, on three real nodes that stop, crash, stall and are partitioned.

The simulator checks the rules between nodes. This checks what lies around them: mirrors, subscriptions, registrations,
sessions and waits for copies, while the clients move between nodes. All settings and timeouts are the defaults.
"""
