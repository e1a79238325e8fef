#!/usr/bin/env bash
# Installs the programs of the last commit from a git URL, by the command of docs/operating/by-hand.md, and runs the demo on them.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. tests/deploy/lib.sh
. tests/deploy/documents.sh

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
chmod 755 "$work"
block operating/by-hand "Install with cargo" | sed "s| URL | 'file://$PWD' |" >"$work/block"

# To save time, nothing is optimised and RocksDB comes from the cache. Cargo still resolves each package's features alone.
rocksdb=$(.cargo/rocksdb.sh release)
export ROCKSDB_LIB_DIR=${rocksdb%/*} CARGO_INSTALL_ROOT=$work CARGO_TARGET_DIR=$PWD/target/install CARGO_INCREMENTAL=0
# Cargo would take our crates of an earlier commit for up to date.
rm -rf "$CARGO_TARGET_DIR"/debug/build/holdfast-*
# shellcheck disable=SC2317 # the block calls it
cargo() { command cargo "$@" --debug; }
# shellcheck source=/dev/null
. "$work/block"

for program in holdfast{,-controller,-drone,-proxy}; do
    "$work/bin/$program" --version | grep -F "($(git rev-parse HEAD | cut -c-7)" || fail "$program does not name its commit"
done
PROGRAMS=$work/bin tests/deploy/demo.sh
