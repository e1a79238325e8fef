# shellcheck shell=bash
# Machine 6 stands in for the internet: Knot serves the zones, Unbound resolves from the root downwards, and
# Pebble is the CA. The other machines resolve through systemd-resolved, which holds port 53 on loopback.
# To be sourced after installed.sh.
# shellcheck disable=SC2034,SC2154 # the caller uses the constants, and nspawn.sh sets $root and $work

readonly INTERNET_PACKAGES=systemd-resolved,knot,knot-dnsutils,unbound,pebble
readonly INTERNET=6 RESOLVER=10.0.0.53 ACME_DIRECTORY=https://ca.example:14000/dir

# publish ZONE < RECORDS: replaces the zone's records.
publish() {
    {
        printf '%s\n' "\$TTL 1" '@ SOA ns.example. hostmaster.example. 1 60 60 600 1' '@ NS ns.example.'
        cat
    } >"$work/$INTERNET/var/lib/knot/$1.zone"
    quietly on "$INTERNET" "knotc --blocking zone-reload $1"
}

# start_dns ZONE...
start_dns() {
    local dir=$work/$INTERNET zone
    cat >"$dir/etc/knot/knot.conf" <<END
server:
    rundir: /run/knot
    listen: 10.0.0.$INTERNET@53
zone:
  - domain: .
    file: ..zone
$(printf '  - domain: %s\n' "$@")
END
    printf '%s\n' '. NS ns.example.' "ns.example. A 10.0.0.$INTERNET" >"$dir/etc/unbound/root.hints"
    # Like the resolvers of public CAs, it varies the case of names and caches only briefly.
    cat >"$dir/etc/unbound/unbound.conf" <<END
server:
    interface: $RESOLVER
    access-control: 10.0.0.0/24 allow
    root-hints: /etc/unbound/root.hints
    module-config: iterator
    do-ip6: no
    use-caps-for-id: yes
    cache-max-ttl: 60
    infra-host-ttl: 10
END
    ip -n "m$INTERNET" address add "$RESOLVER/24" dev eth0
    on "$INTERNET" 'systemctl start knot'
    {
        printf "%s.example. A 10.0.0.$INTERNET\n" ns ca
        printf '%s. NS ns.example.\n' "$@"
    } | publish .
    for zone; do publish "$zone" </dev/null; done
    on "$INTERNET" 'systemd-run --quiet --unit resolver --service-type notify unbound -d -p'
}

# start_ca LIFETIME_S: writes the root of the certificates that it issues to /mnt/shared/public-ca.crt.
start_ca() {
    local new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
    cat >"$work/$INTERNET/root/pebble.json" <<END
{"pebble": {"listenAddress": ":14000", "managementListenAddress": ":15000", "httpPort": 80, "tlsPort": 443,
            "certificate": "/root/api.pem", "privateKey": "/root/api.key", "certificateValidityPeriod": $1}}
END
    quietly on "$INTERNET" "$new -subj /CN=api-ca -keyout api-ca.key -out /mnt/shared/api-ca.crt
        $new -subj /CN=ca.example -addext subjectAltName=DNS:ca.example -addext basicConstraints=CA:FALSE \
            -CA /mnt/shared/api-ca.crt -CAkey api-ca.key -keyout api.key -out api.pem
        systemd-run --unit ca --setenv PEBBLE_VA_NOSLEEP=1 --setenv PEBBLE_AUTHZREUSE=0 \
            pebble -config /root/pebble.json -dnsserver $RESOLVER:53"
    eventually "$INTERNET" "the CA is found by its name, and serves its root certificate" \
        'cd /mnt/shared && curl -fsS --cacert api-ca.crt -o public-ca.crt https://ca.example:15000/roots/0'
}

# trust_ca NUMBER
trust_ca() {
    quietly on "$1" 'cp /mnt/shared/{api,public}-ca.crt /usr/local/share/ca-certificates/
        update-ca-certificates'
}

# start_internet LIFETIME_S ZONE...: this script's own programs then use its resolver too.
start_internet() {
    systemctl --quiet --root "$root" disable knot unbound unbound-resolvconf 2>/dev/null
    printf '%s\n' '[Resolve]' "DNS=$RESOLVER" FallbackDNS= LLMNR=no >"$root/etc/systemd/resolved.conf"
    ln -sf /run/systemd/resolve/stub-resolv.conf "$root/etc/resolv.conf"
    boot "$INTERNET"
    start_dns "${@:2}"
    start_ca "$1"
    echo "nameserver $RESOLVER" >"$work/resolv.conf"
    # It may be a link into /run, which is empty in this namespace.
    [ -e /etc/resolv.conf ] || install -D /dev/null "$(realpath -m /etc/resolv.conf)"
    mount --bind "$work/resolv.conf" /etc/resolv.conf
}

# Replaces the function of installed.sh, so that a replacement trusts the CA too.
new_machine() {
    boot "$1"
    trust_ca "$1"
    quietly follow "$1" start/install "Install the package"
}

# browser_trusts_ca: adds the CA's root to Chromium's store.
browser_trusts_ca() {
    local store=$work/browser/.pki/nssdb
    rm -rf "$work/browser"
    mkdir -p "$store"
    certutil -d "sql:$store" -N --empty-password
    certutil -d "sql:$store" -A -n pebble -t C,, -i "$work/shared/public-ca.crt"
}

# browse URL: prints the page as Chromium has it, and its errors. Its sandbox does not work for root.
browse() {
    mkdir -p "$work/browser"
    env -i PATH="$PATH" HOME="$work/browser" timeout "$WAIT_S" chromium --headless --no-sandbox --disable-gpu \
        --disable-background-networking --disable-component-update --dump-dom "$1" 2>&1
}
