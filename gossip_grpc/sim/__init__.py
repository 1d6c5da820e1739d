"""The former name of `gossip_grpc.lab.sim` and `gossip_grpc.lab.epidemics`. What imports it goes on working."""

from gossip_grpc.lab import epidemics, rename, sim

rename(__name__, epidemics, sim, merged={"call_kinds": "stats", "flight": "calls", "memo": "connections"})
