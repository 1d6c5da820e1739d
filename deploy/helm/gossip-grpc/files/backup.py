"""The command of the backup CronJob. The image has no shell, and may be older than the chart."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

WEEK = 7 * 86_400

folder, now = Path("/backups"), time.time()
# Kubernetes ends the name of a scheduled Job with its time, in minutes since 1970.
suffix = os.environ.get("JOB_NAME", "").rpartition("-backup-")[2]
is_scheduled = suffix.isdecimal() and abs(now - 60 * int(suffix)) < 52 * WEEK
latest = folder / time.strftime("%A.db")
earlier, new = latest.with_stem(f"{latest.stem}-earlier"), folder / f".{latest.name}.{os.urandom(4).hex()}"
# Scripts expect a backup on demand under the weekday's name too, so the scheduled one moves aside.
must_keep = not is_scheduled and latest.exists() and not earlier.exists()

# The command rejects a node that is not in sync. The file appears only when it is complete.
backup = subprocess.Popen(["gossip-grpc", "backup", "--force", new if must_keep else latest])
signal.signal(signal.SIGTERM, lambda *_: backup.terminate())  # PID 1 ignores a signal that has no handler
if code := backup.wait():
    sys.exit(code if code > 0 else 128 - code)
if must_keep:
    if not earlier.exists():  # another Job may have been faster
        latest.rename(earlier)
    new.replace(latest)
    sys.stdout.write(f"renamed to {latest}; the file that had this name is now {earlier}\n")
elif is_scheduled:
    earlier.unlink(missing_ok=True)
for unfinished in folder.glob(".*.db.*"):  # from killed Jobs
    if unfinished.stat().st_mtime < now - WEEK:
        unfinished.unlink()
