#!/usr/bin/env bash
# The recipe for a public certificate in docs/start/install.md. Machine 1 is a cluster of one with Certbot. Machine 2 stands in for
# the internet: Knot serves the zone, and Pebble is the CA. See nspawn.sh for the machines.
# shellcheck disable=SC2016 # the machines' shells expand these
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. tests/deploy/lib.sh
. tests/deploy/documents.sh
. tests/deploy/nspawn.sh
# debootstrap does not resolve the virtual package by which Certbot depends on python3-cffi-backend.
isolate debian-root-acme certbot,python3-cffi-backend,python3-certbot-dns-rfc2136,knot,pebble "$@"

readonly LIFETIME_S=30
secret=$(openssl rand -base64 32)
for m in 1 2; do boot "$m"; done
SECONDS=0

step "A name server and a CA"
cat >"$work/2/etc/knot/knot.conf" <<END
server:
    rundir: /run/knot
    listen: 10.0.0.2@53
key:
  - id: acme
    algorithm: hmac-sha256
    secret: $secret
acl:
  - id: acme
    key: acme
    action: update
zone:
  - domain: example.net
    acl: acme
END
cat >"$work/2/var/lib/knot/example.net.zone" <<'END'
$TTL 1
@   SOA ns hostmaster 1 60 60 600 1
@   NS  ns
ns  A   10.0.0.2
*   A   10.0.0.1
END
cat >"$work/2/root/pebble.json" <<'END'
{"pebble": {"listenAddress": "10.0.0.2:14000", "managementListenAddress": "10.0.0.2:15000",
            "certificate": "/mnt/shared/pebble.pem", "privateKey": "/root/pebble-key.pem"}}
END
on 2 'systemctl restart knot
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=pebble -addext subjectAltName=IP:10.0.0.2 \
        -keyout pebble-key.pem -out /mnt/shared/pebble.pem 2>/dev/null
    systemd-run --quiet --unit ca --setenv PEBBLE_VA_NOSLEEP=1 --setenv PEBBLE_WFE_NONCEREJECT=0 --setenv PEBBLE_AUTHZREUSE=0 \
        pebble -config /root/pebble.json -dnsserver 10.0.0.2:53'
eventually 1 "Pebble serves its root certificate" \
    'curl -fsS --cacert /mnt/shared/pebble.pem -o public-ca.pem https://10.0.0.2:15000/roots/0'
on 1 'echo nameserver 10.0.0.2 >/etc/resolv.conf
    cp /mnt/shared/pebble.pem /usr/local/share/ca-certificates/pebble.crt
    update-ca-certificates &>/dev/null'
# With the last setting, every run of certbot.service finds the certificate due.
cat >>"$work/1/etc/letsencrypt/cli.ini" <<END

server = https://10.0.0.2:14000/dir
dns-rfc2136-propagation-seconds = 1
force-renewal = true
END

follow 1 start/install "Install the package" >/dev/null
EDIT="s/\$/ --certificate-lifetime ${LIFETIME_S}s/" follow 1 start/install "Form the cluster"
on 1 'echo "{\"executable\": {\"command\": [\"/usr/share/holdfast/demo-backend.pl\"]}}" | holdfast templates put demo -'
key_url=$(on 1 'holdfast keys url notes --template demo --ttl 1d --json' | jq -r .key_url)
url=$(on 1 'holdfast connect --key notes --template demo --wait-for-drone --json' | jq -r .url)
backend=$(on 1 "curl -fsS --cacert /etc/holdfast/proxy-ca.pem '$url'" | sed 's/ requests=.*//')
proxy=$(on 1 'systemctl show --value --property InvocationID holdfast-proxy')

# serial PORT: of the certificate that machine 1 serves there.
serial() { openssl s_client -connect "10.0.0.1:$1" -servername connect.example.net </dev/null 2>/dev/null | openssl x509 -noout -serial; }
issued() { on 1 'openssl x509 -noout -serial -in /etc/letsencrypt/live/example.net/cert.pem'; }
serves() { [ "$(serial "$1")" = "$2" ]; }
serves_another() { local now && now=$(serial "$1") && [ "$now" != "$2" ]; }

# The names are resolved by DNS, and the client trusts only the public CA.
check_public_certificate() {
    wait_until 10 serves 443 "$(issued)" || fail "the proxy serves $(serial 443), but Certbot has $(issued)"
    check "a connect's URL works with it" "$(on 1 "curl -fsS --cacert public-ca.pem '$url'" | sed 's/ requests=.*//')" "$backend"
    check "a key URL works with it" "$(on 1 "curl -fsS --cacert public-ca.pem '$key_url'" | sed 's/ requests=.*//')" "$backend"
}

EDIT="s/NAME_SERVER_ADDRESS/10.0.0.2/; s|SECRET|$secret|" follow 1 start/install "A public certificate"
check_public_certificate
check "only root and the proxy can read the key" \
    "$(on 1 'stat -c "%a %U:%G" /etc/holdfast/proxy/proxy.pem')" "640 root:holdfast-proxy"
first=$(issued)

step "The cluster renews its own certificates"
for _ in 1 2; do
    wait_until "$LIFETIME_S" serves_another 7101 "$(serial 7101)" || fail "the API's certificate was not renewed"
done
check "the public certificate is left alone" "$(serial 443)" "$first"

step "Certbot renews the public certificate"
check "its timer waits" "$(on 1 'systemctl is-active certbot.timer')" active
on 1 'systemctl start certbot.service || { journalctl --no-pager --unit certbot; false; }'
[ "$(issued)" != "$first" ] || fail "Certbot has not renewed the certificate"
check_public_certificate
check "the proxy was never restarted" "$(on 1 'systemctl show --value --property InvocationID holdfast-proxy')" "$proxy"
step "All checks hold."
