"""Decides who may call the node: certificates, permissions and admission control."""
