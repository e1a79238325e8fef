#!/usr/bin/env python3
"""Writes the dependencies in the Cargo.toml beside it: those whose features depend on which crate is tested.

With --check it only fails if there are such dependencies left. src/lib.rs says why they matter.
"""

import json
import re
import subprocess
import sys
from pathlib import Path

MANIFEST = Path(__file__).with_name("Cargo.toml")
MARKER = "# `make fix` writes the rest of this file.\n"
PACKAGE = re.compile(r"([|`\- ]*)(\S+) v([^\s+]+)(.*) features=(\S*)")
HOST, TARGET = "build-dependencies", "dependencies"

# The features of each dependency, by its table, name and version.
Features = dict[tuple[str, str, str], str]


def tree(*arguments: str) -> list[str]:
    # Without a target, cargo merges what it builds for macros with what it builds for programs.
    command = ["cargo", "tree", "--quiet", "--target", "x86_64-unknown-linux-gnu", "--charset", "ascii", "--color", "never"]
    command += ["--format", "{p} features={f}", *arguments]
    return subprocess.check_output(command, cwd=MANIFEST.parent, text=True).splitlines()


def resolve(*selection: str) -> Features:
    found = {}
    table_at_depth = {0: TARGET}
    for line in tree(*selection):
        if line.endswith("[build-dependencies]"):
            table_at_depth[line.index("[") // 4 + 1] = HOST
        elif line.endswith("[dev-dependencies]"):
            table_at_depth[1] = TARGET
        elif package := PACKAGE.match(line):
            indent, name, version, remarks, features = package.groups()
            depth = len(indent) // 4
            table = HOST if "(proc-macro)" in remarks else table_at_depth[depth]
            table_at_depth[depth + 1] = table
            found[table, name, version] = features
    return found


def differences() -> Features:
    whole = resolve("--workspace")
    members = [line.split()[0] for line in tree("--workspace", "--depth", "0", "--prefix", "none") if line]
    alone = (entry for member in members for entry in resolve("--package", member).items())
    return {key: whole[key] for key, features in alone if features != whole[key]}


def render(unified: Features) -> str:
    text = ""
    for wanted in (TARGET, HOST):
        text += f"\n[{wanted}]\n"
        for (table, name, version), features in sorted(unified.items()):
            if table != wanted:
                continue
            parts = version.split(".")
            series = ".".join(parts[: next(at for at, part in enumerate(parts) if part != "0") + 1])
            source = f'version = "{series}", default-features = false'
            if name.startswith("holdfast-"):
                source = "workspace = true"
            elif any(key[1] == name and key[2] != version for key in unified):
                source = f'package = "{name}", {source}'
                name += "-" + series.replace(".", "-")
            text += f"{name} = {{ {source}, features = {json.dumps(features.split(','))} }}\n"
    return text


def main() -> None:
    if sys.argv[1:] == ["--check"]:
        if names := sorted({name for _, name, _ in differences()}):
            sys.exit(f"`cargo test -p` would compile these again with other features: {', '.join(names)}. Run `make fix`.")
        return
    head = MANIFEST.read_text().partition(MARKER)[0] + MARKER
    MANIFEST.write_text(head)
    unified: Features = {}
    # A new entry brings further dependencies into each crate's build.
    while new := differences().items() - unified.items():
        unified.update(new)
        MANIFEST.write_text(head + render(unified))


if __name__ == "__main__":
    main()
