"""The simulator and the demo: tools to test and to demonstrate the protocol. A node never imports this package.

`sim/` runs clusters of real engines in virtual time, `epidemics/` has abstract models from the literature, and `demo/`
runs a cluster of real processes on this machine. `commands/` has the CLI commands of all three.
"""
