# shellcheck shell=bash
# The package of a release, by default the last one. To be sourced after nspawn.sh.
# shellcheck disable=SC2154 # nspawn.sh sets $work

readonly RELEASED=${RELEASED:-9b460cc2} RELEASED_VERSION=${RELEASED_VERSION:-0.7}
[ -e "${RELEASED_DEB:-target/released/$RELEASED}" ] ||
    fail "the programs of $RELEASED_VERSION are missing. Run: tests/build-released.sh $RELEASED"

# package_released FILE: the released programs, with the units and scripts of their commit.
package_released() {
    local from=$work/released/deploy to=$work/package
    mkdir "$work/released"
    git archive "$RELEASED" deploy docs/{operating/by-hand,start/install}.md | tar -x -C "$work/released"
    install -D -t "$to/usr/bin" "target/released/$RELEASED"/holdfast*
    install -D -t "$to/usr/share/holdfast" "$from/demo-backend.pl"
    install -D -m 0644 -t "$to/usr/lib/systemd/system" "$from"/systemd/*.{service,timer}
    install -D -m 0644 "$from/systemd/holdfast.sysusers.conf" "$to/usr/lib/sysusers.d/holdfast.conf"
    [ ! -e "$from/systemd/holdfast.sysctl.conf" ] ||
        install -D -m 0644 "$from/systemd/holdfast.sysctl.conf" "$to/usr/lib/sysctl.d/60-holdfast.conf"
    install -D -t "$to/DEBIAN" "$from"/debian/{postinst,prerm,postrm}
    printf '%s\n' "Package: holdfast" "Version: $RELEASED_VERSION.0-1" \
        "Architecture: $(dpkg --print-architecture)" "Maintainer: The Holdfast authors" \
        "Description: version $RELEASED_VERSION" >"$to/DEBIAN/control"
    dpkg-deb -Znone --build "$to" "$1" >/dev/null
}
