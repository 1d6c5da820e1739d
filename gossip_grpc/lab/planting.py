"""Plants faults by patching code at run time, to show that a check detects them (mutation testing).

The simulator, the randomized tests and the tests with real nodes each list their own faults, and share this harness.
"""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

Patch = tuple[Any, str, Any]
"""An object, the name of one of its attributes, and the faulty replacement."""


def apply_patches(patches: Iterable[Patch]) -> ExitStack:
    """Apply patches until the result is closed."""
    with ExitStack() as stack:
        for patch in patches:
            stack.enter_context(patch_attribute(*patch))
        return stack.pop_all()


@contextmanager
def patch_attribute(target: Any, attribute: str, substitute: Any) -> Iterator[None]:
    """Replace an attribute, or an entry of a dict, for the duration of the block."""
    mapping = isinstance(target, dict)
    if isinstance(target, type):  # patch the class that defines the attribute, which may be a base class
        target = next(cls for cls in target.__mro__ if attribute in cls.__dict__)
    original = target[attribute] if mapping else target.__dict__[attribute]
    if mapping:
        target[attribute] = substitute
    else:
        setattr(target, attribute, substitute)
    try:
        yield
    finally:
        if mapping:
            target[attribute] = original
        else:
            setattr(target, attribute, original)
