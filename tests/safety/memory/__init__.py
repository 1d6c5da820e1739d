"""The safety tables for memory: nothing stays, and nothing bursts. tests/README.md says how to run them."""
