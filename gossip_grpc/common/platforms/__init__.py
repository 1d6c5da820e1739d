"""Everything that differs between Linux, macOS and Windows. No other part of the package asks which system it runs on.

Every module imports on every system. Conditions test `sys.platform` directly, so that mypy checks each branch against
its system. Linux needs only the standard library; psutil is installed on the other systems, and imported on first use.
"""
