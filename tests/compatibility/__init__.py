"""Compares this tree with earlier releases: their interfaces, results, programs and stored data."""
