"""The node's HTTP port: health probes, metrics, the JSON API and the web UI. Imported only if the port is enabled."""
