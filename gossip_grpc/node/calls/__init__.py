"""What the calls of all features share: the caller, session waits, pages, and the disk checks before a write."""
