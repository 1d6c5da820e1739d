"""The client's logger, which is silent by default, and a way around that for problems that raise no error."""

import logging

client_log = logging.getLogger("gossip_grpc.client")
client_log.addHandler(logging.NullHandler())


def log_visibly(level: int, message: str, *arguments: object, error: BaseException | None = None) -> None:
    """Log to the client's logger or, if the application has not configured logging, to stderr."""
    package = logging.getLogger("gossip_grpc")  # has no NullHandler, so Python prints its warnings
    is_configured = len(client_log.handlers) > 1 or not client_log.propagate or package.hasHandlers()
    if client_log.isEnabledFor(level):
        (client_log if is_configured else package).log(level, message, *arguments, exc_info=error, stacklevel=2)
