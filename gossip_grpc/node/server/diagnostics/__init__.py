"""Reports the node's health, problems and memory."""
