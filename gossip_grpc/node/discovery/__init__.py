"""Service discovery: the registry of instances, their health checks, and the DNS interface."""
