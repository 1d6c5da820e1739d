"""Process-wide services: logging, tracing, task supervision, listening sockets and fork safety."""
