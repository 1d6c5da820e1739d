"""An xDS control plane for gRPC clients, run by `gossip-grpc xds`. Needs the `xds` extra.

`catalog` tracks the endpoints of each service, `resources` encodes them as Envoy API messages, and `server` serves them
over the Aggregated Discovery Service (ADS).
"""

from importlib.util import find_spec

from gossip_grpc.errors import without_extra

__all__: list[str] = []  # the public interface is the command

if find_spec("envoy_data_plane") is None:
    raise ModuleNotFoundError(without_extra("envoy-data-plane", "xds"), name="envoy_data_plane")
