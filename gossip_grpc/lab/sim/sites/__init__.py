"""Clusters that span sites. Their nodes talk over a model of TCP, because timeouts and queues decide what works."""
