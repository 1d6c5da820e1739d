"""The command of the backup CronJob. The image has no shell, and may be older than the chart."""

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

WEEK = 7 * 86_400

folder, now = Path("/backups"), time.time()
# Kubernetes ends the name of a scheduled Job with its time, in minutes since 1970.
suffix = os.environ.get("JOB_NAME", "").rpartition("-backup-")[2]
is_scheduled = suffix.isdecimal() and abs(now - 60 * int(suffix)) < 52 * WEEK
weekday = folder / time.strftime("%A.db")
file = weekday if is_scheduled else folder / time.strftime("manual-%Y%m%d-%H%M%S.db")

# With --force, the command also rejects a node that has never synced. The file appears only when it is complete.
if code := subprocess.call(["gossip-grpc", "backup", "--force", file]):
    sys.exit(code)
if not weekday.exists():
    Path(shutil.copy(file, folder / f".{file.name}.copy")).replace(weekday)
for old in (*folder.glob("manual-????????-??????.db"), *folder.glob(".*.db.*")):  # the latter are from killed Jobs
    if old.stat().st_mtime < now - WEEK:
        old.unlink()
