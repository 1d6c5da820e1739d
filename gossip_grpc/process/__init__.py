"""What a node and a client both need from their process: settings, credentials, logs, tasks and fork safety."""
