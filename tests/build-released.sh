#!/usr/bin/env bash
# Builds the programs of these commits into target/released/COMMIT, unless they are there. They are not optimised, which would
# take much longer than the tests that use them.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
root=$PWD/target/released
# `make test-all` may run this twice at once.
mkdir -p "$root"
exec {lock}>"$root/lock"
flock "$lock"

rocksdb_of() { grep -A1 'name = "librocksdb-sys"' "$1/Cargo.lock"; }

for commit in "$@"; do
    [[ -d $root/$commit ]] && continue
    git cat-file -e "$commit^{commit}" || {
        echo "This clone lacks commit $commit. Run: git fetch --unshallow" >&2
        exit 1
    }
    sources=$root/sources/$commit
    mkdir -p "$sources" "$root/$commit.new"
    git archive "$commit" | tar -x -C "$sources"
    # Today's RocksDB is linked if it is the same version, which saves ten minutes.
    settings=("HOLDFAST_COMMIT=$commit" CARGO_PROFILE_RELEASE_OPT_LEVEL=0 CARGO_PROFILE_RELEASE_DEBUG=false)
    libraries=("$PWD"/target/release/build/librocksdb-sys-*/out/librocksdb.a)
    if [[ -f ${libraries[0]} && $(rocksdb_of .) == "$(rocksdb_of "$sources")" ]]; then
        settings+=("ROCKSDB_LIB_DIR=$(dirname "${libraries[0]}")" ROCKSDB_STATIC=1)
    fi
    packages=(-p holdfast-cli -p holdfast-controller -p holdfast-drone)
    [[ -d $sources/controller/proxy ]] && packages+=(-p holdfast-proxy)
    rm -f "$root"/build/release/holdfast{,-controller,-drone,-guard,-proxy}
    env "${settings[@]}" cargo build --release --locked --manifest-path "$sources/Cargo.toml" --target-dir "$root/build" \
        "${packages[@]}"
    find "$root/build/release" -maxdepth 1 -name 'holdfast*' -type f -executable -exec cp -t "$root/$commit.new" {} +
    mv "$root/$commit.new" "$root/$commit"
done
