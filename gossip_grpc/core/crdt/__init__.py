"""The replicated data types (CRDTs) and their merge rules.

Start with records.py, the unit of replication. The data types are in lww_register.py, counter/, or_set.py and
events.py, and lamport.py orders their conflicts. `core.replica` stores and replicates the records.
"""
