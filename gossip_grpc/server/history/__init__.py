"""The history of keys: records replaced versions in the node's journal, and reads them."""
