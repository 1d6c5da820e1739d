"""Tests with real Consul and its real clients. `make test-consul` installs those, and runs the files of this folder."""
