#!/usr/bin/env bash
# Lays out what a release consists of, from the programs in target/release:
#
#   target/release-files/holdfast-VERSION-PLATFORM/           programs, manual pages, completions, systemd units
#   target/release-files/holdfast-VERSION-PLATFORM.tar.gz     the same
#   target/release-files/holdfast-VERSION-PLATFORM-debug.tar.gz   debug information for gdb and perf
#   target/release-files/holdfast-VERSION-image.tar.gz        the container image, if there is a container engine
#   target/release-files/holdfast_VERSION_ARCHITECTURE.deb    the Debian package
#   target/release-files/SHA256SUMS                           of the archives
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

readonly PROGRAMS=(holdfast holdfast-controller holdfast-drone holdfast-guard holdfast-proxy)
read -r _ version commit < <(target/release/holdfast --version)
readonly version commit
name=holdfast-$version-$(uname -m)-linux
readonly name files=target/release-files

[[ $commit != *unknown* && $commit != *dirty* ]] \
    || echo "release: WARNING: built from $commit, which no one can check out" >&2

rm -rf "$files"
readonly dir=$files/$name debug=$files/$name-debug
mkdir -p "$dir"/{bin,completions,man/man1,systemd} "$debug"
for program in "${PROGRAMS[@]}"; do
    built=$(target/release/"$program" --version)
    [ "${built#* }" = "$version $commit" ] || { echo "release: $built is not of $version $commit" >&2; exit 1; }
    objcopy --only-keep-debug "target/release/$program" "$debug/$program.debug"
    strip --strip-debug -o "$dir/bin/$program" "target/release/$program"
    objcopy --add-gnu-debuglink="$debug/$program.debug" "$dir/bin/$program"
done
target/release/holdfast completions bash >"$dir/completions/holdfast.bash"
target/release/holdfast completions fish >"$dir/completions/holdfast.fish"
target/release/holdfast completions zsh >"$dir/completions/_holdfast"
target/release/holdfast man-pages "$dir/man/man1"
cp deploy/systemd/* "$dir/systemd/"
cp -r deploy/apparmor "$dir/"
cp -r LICENSE README.md CHANGELOG.md SECURITY.md docs "$dir/"
(cd "$dir" && find . -type f ! -name SHA256SUMS -printf '%P\n' | sort | xargs sha256sum >SHA256SUMS)

# The same files give the same archive: its times are that of the commit.
time=$(git log -1 --format=%ct 2>/dev/null || date +%s)
for archived in "$name" "$name-debug"; do
    tar -C "$files" --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$time" -c "$archived" \
        | gzip -n >"$files/$archived.tar.gz"
done
rm -rf "$debug"

deploy/deb.sh
cp target/holdfast.deb "$files/holdfast_${version}_$(dpkg --print-architecture).deb"

if docker version >/dev/null 2>&1; then
    deploy/image.sh "holdfast:$version"
    docker save "holdfast:$version" | gzip -n >"$files/holdfast-$version-image.tar.gz"
else
    echo "release: no container engine answers here, so there is no image" >&2
fi
(cd "$files" && sha256sum -- *.tar.gz *.deb >SHA256SUMS)
echo "release: $files"
ls -l "$files"
