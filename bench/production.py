"""The settings of the Helm chart's production values, for nodes that run outside Kubernetes."""

from pathlib import Path

import yaml

_VALUES = Path(__file__).parents[1] / "deploy/helm/gossip-grpc/values-production.yaml"


def read_settings() -> dict[str, object]:
    """Return the settings by name. Tokens are not among them."""
    settings: dict[str, object] = yaml.safe_load(_VALUES.read_text(encoding="utf-8"))["settings"]
    return settings


def format_variables(settings: dict[str, object]) -> dict[str, str]:
    return {f"GOSSIP_{name.upper()}": str(value) for name, value in settings.items()}
