"""Prints the module with the schema's comments, given a descriptor set with source info. Run by generate.py.

The stubs' descriptors have no comments, and server reflection needs them.
"""

import sys
from pathlib import Path

from google.protobuf.descriptor_pb2 import FileDescriptorSet

HEAD = '''"""Generated from proto/ by proto/generate.py; do not edit."""

COMMENTS: dict[str, dict[tuple[int, ...], str]] = {'''


def main() -> None:
    """Print the leading comments by file, and by their path in its `SourceCodeInfo`."""
    lines = [HEAD]
    for file in FileDescriptorSet.FromString(Path(sys.argv[1]).read_bytes()).file:
        lines.append(f"    {file.name!a}: {{")
        commented = [location for location in file.source_code_info.location if location.leading_comments]
        lines += [f"        {tuple(location.path)}: {location.leading_comments!a}," for location in commented]
        lines.append("    },")
    sys.stdout.write("\n".join([*lines, "}", ""]))


if __name__ == "__main__":
    main()
