"""A shop on five machines follows docs/leaving-consul.md under load."""
