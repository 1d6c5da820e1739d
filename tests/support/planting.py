"""Shows that a randomized test detects a planted fault."""

import re
from collections.abc import Callable, Iterable

from gossip_grpc.lab.planting import Patch, apply_patches


def is_fault_found(patches: Iterable[Patch], run: Callable[[int], object], seeds: Iterable[int], finding: str) -> bool:
    """Whether the patches make `run` fail for some seed, with an assertion that matches the pattern `finding`."""
    with apply_patches(patches):
        for seed in seeds:
            try:
                run(seed)
            except AssertionError as error:
                if re.search(finding, str(error)):  # a fault may break another check with an earlier seed
                    return True
    return False
