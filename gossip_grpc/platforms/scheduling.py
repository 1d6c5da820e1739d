"""The kernel's scheduling policy for this process."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path

PROCESS_STATUS = Path("/proc/self/status")


def use_batch_scheduling() -> None:
    """On Linux, keep this thread and those that it starts from preempting others when they wake up.

    gRPC's threads then collect several events before they hand them over, which saves a tenth or more of the CPU time
    of a fan-out. A policy that the operator has chosen is kept.
    """
    if sys.platform == "linux":
        with suppress(OSError):
            # The system call filter of a hardened systemd unit would kill the process. Kubernetes' filter allows it.
            is_safe = "KUBERNETES_SERVICE_HOST" in os.environ or b"Seccomp:\t0" in PROCESS_STATUS.read_bytes()
            if is_safe and os.sched_getscheduler(0) == os.SCHED_OTHER:
                os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
