"""The benchmarks of a tiered log. `__main__.py` has the commands."""

import sys
from pathlib import Path

# The drill has the bucket in MinIO.
sys.path.append(str(Path(__file__).resolve().parents[2] / "cli/tests/programs/drill"))
