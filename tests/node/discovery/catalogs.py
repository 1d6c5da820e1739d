"""A catalog on an engine that never gossips, for tests that write the records of other nodes by hand."""

import random

from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.model.records import Member
from gossip_grpc.node.discovery.catalog import Catalog
from tests.support.samples import A, member


def engine_of(*others):
    engine = Engine(A, Member(1, "127.0.0.1:1"), EngineSettings(), random.Random(1), 0.0)
    engine.store.merge(list(map(member, others)), 0.0)
    return engine


def catalog_of(*others):
    """Return the store and the catalog of the node a, which knows these members."""
    engine = engine_of(*others)
    return engine.store, Catalog(engine, 30.0, lambda: None)
