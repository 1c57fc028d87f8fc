"""Checks that the lowest version which a manifest of the workspace allows for a dependency is the locked one.

    python3 tools/lowest_versions.py

All tests run with the locked versions, so no untested older version can reach a user's build.
"""

import json
import subprocess
import sys
from typing import Any


def mismatches(metadata: dict[str, Any]) -> list[str]:
    """Names each direct dependency whose requirement is not `^LOCKED`."""
    packages = {package["id"]: package for package in metadata["packages"]}
    found = []

    for node in metadata["resolve"]["nodes"]:
        if node["id"] not in metadata["workspace_members"]:
            continue

        member = packages[node["id"]]
        resolved = [packages[dependency["pkg"]] for dependency in node["deps"]]
        # A requirement cannot have the build metadata after a plus.
        locked = {package["name"]: package["version"].partition("+")[0] for package in resolved}

        for dependency in member["dependencies"]:
            name = dependency["name"]
            requirement = dependency["req"]
            if "path" not in dependency and requirement != f"^{locked[name]}":
                found.append(f'{member["name"]} allows {name} {requirement}; require the locked "{locked[name]}"')

    return found


def main() -> None:
    command = ["cargo", "metadata", "--format-version", "1", "--all-features", "--locked"]
    metadata = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)

    found = mismatches(metadata)
    if found:
        sys.exit("\n".join(found))
    print("the lowest allowed version of each direct dependency is the locked one")


if __name__ == "__main__":
    main()
