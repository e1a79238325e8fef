#!/usr/bin/env bash
# Builds the programs of these commits into target/released/COMMIT, unless they are there. They are not optimised, which would
# take much longer than the tests that use them.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
root=$PWD/target/released

rocksdb_of() { grep -A1 'name = "librocksdb-sys"' "$1/Cargo.lock"; }

for commit in "$@"; do
    [[ -d $root/$commit ]] && continue
    git cat-file -e "$commit^{commit}" || {
        echo "This clone lacks commit $commit. Run: git fetch --unshallow" >&2
        exit 1
    }
    sources=$root/sources/$commit
    mkdir -p "$sources" "$root/$commit.new"
    # With the commit's own dates, cargo could take the previous commit's crates for up to date.
    git archive "$commit" | tar -x --touch -C "$sources"
    settings=("HOLDFAST_COMMIT=$commit" CARGO_PROFILE_DEV_{DEBUG,DEBUG_ASSERTIONS,INCREMENTAL}"=false")
    # The RocksDB that releases link, so that these programs refuse what the released ones would.
    if [[ $(rocksdb_of .) == "$(rocksdb_of "$sources")" ]]; then
        rocksdb=$(.cargo/rocksdb.sh release)
        settings+=("ROCKSDB_LIB_DIR=${rocksdb%/*}")
    else
        settings+=(ROCKSDB_COMPILE=1)
    fi
    packages=(-p holdfast-cli -p holdfast-controller -p holdfast-drone)
    [[ -d $sources/controller/proxy ]] && packages+=(-p holdfast-proxy)
    rm -f "$root"/build/debug/holdfast{,-controller,-drone,-guard,-proxy}
    env "${settings[@]}" cargo build --locked --manifest-path "$sources/Cargo.toml" --target-dir "$root/build" \
        --config profile.dev.package.tikv-jemalloc-sys.opt-level=1 "${packages[@]}"
    find "$root/build/debug" -maxdepth 1 -name 'holdfast*' -type f -executable -exec cp -t "$root/$commit.new" {} +
    mv "$root/$commit.new" "$root/$commit"
done
