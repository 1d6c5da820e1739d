"""Conditional writes at a node: decodes, waits and forwards. core/conditions/ has the rules."""
