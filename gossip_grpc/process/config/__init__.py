"""Node configuration: the settings, the rules that validate them, and loading from flags, environment and TOML."""

from gossip_grpc.process.config.loading import Config, load

__all__ = ["Config", "load"]
