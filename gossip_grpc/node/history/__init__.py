"""The history of keys: records replaced versions in the node's journal, reads them, and logs lost writes."""
