#!/usr/bin/env bash
# Builds target/holdfast.deb from the programs in target/release. controller/cli/Cargo.toml lists its files. Arguments go to
# cargo-deb.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

.ci/prerequisites.sh deb
PATH=$PATH:$PWD/target/tools/bin
# Unoptimised: it runs for seconds, and would take minutes to optimise.
command -v cargo-deb >/dev/null || cargo install --debug --locked --root target/tools cargo-deb@3.8.0
readonly FILES=target/package-files
rm -rf "$FILES"
mkdir -p "$FILES"/{bin,man}
for program in holdfast{,-controller,-drone,-guard,-proxy}; do
    # The symbols stay, for backtraces.
    strip --strip-debug -o "$FILES/bin/$program" "target/release/$program"
done
for shell in bash fish zsh; do
    target/release/holdfast completions "$shell" >"$FILES/$shell"
done
target/release/holdfast man-pages "$FILES/man"
gzip -9n "$FILES"/man/*
# --quiet: it warns of each file that it does not build itself.
cargo deb --quiet --package holdfast-cli --no-build --no-strip --output target/holdfast.deb "$@"
echo "deb: built target/holdfast.deb"
