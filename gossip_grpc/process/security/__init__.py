"""Authentication and authorization: cluster keys, certificates, tokens, access lists and gRPC's TLS credentials.

This package knows nothing about nodes and their state. It imports `cryptography` only if certificates are used.
"""

from gossip_grpc.process.security.sources import (
    CertificateFiles,
    ClusterKeyFile,
    Credentials,
    ReloadingCredentials,
    ReloadingValue,
    Source,
    TokenFile,
)

__all__ = [
    "CertificateFiles",
    "ClusterKeyFile",
    "Credentials",
    "ReloadingCredentials",
    "ReloadingValue",
    "Source",
    "TokenFile",
]
