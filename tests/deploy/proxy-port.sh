#!/usr/bin/env bash
# The proxy's port through an upgrade from the last release, restarts, and a downgrade. See nspawn.sh for the
# machine, and released.sh for the release. RELEASED_DEB may name its package.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. tests/deploy/lib.sh
. tests/deploy/documents.sh
. tests/deploy/nspawn.sh
. tests/deploy/installed.sh
. tests/deploy/released.sh
isolate debian-root "" "$@"

readonly URL=https://shop.example.net CURL_REFUSED=7

cat >"$work/shared/app.pl" <<'END'
use IO::Socket::INET;
$SIG{CHLD} = 'IGNORE';
my $listener = IO::Socket::INET->new(LocalPort => $ENV{PORT}, Listen => 128, ReuseAddr => 1);
while (my $client = $listener->accept) {
    next if fork;
    sysread($client, my $request, 65536);
    print $client "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\npage\n";
    sleep 600 if $request =~ m{^GET /stream};
    shutdown($client, 1);
    1 while sysread($client, $request, 65536);
    exit;
}
END
echo '{"executable": {"command": ["perl", "/mnt/shared/app.pl"]}}' >"$work/shared/app.json"

open_stream() {
    rm -f "$work/stream"
    through 1 "$URL/stream" --no-buffer &>"$work/stream" &
    wait_until "$WAIT_S" grep -qs ^page "$work/stream" || fail "no stream: $(cat "$work/stream")"
}
# Each line of $work/visits is a status, curl's exit code, and the seconds that the visit took.
visit() { through 1 "$URL" -o /dev/null -w '%{http_code} %{exitcode} %{time_total}\n' 2>/dev/null || true; }
is_refused() { [[ $(visit) == "000 $CURL_REFUSED "* ]]; }
restart() { on 1 'systemctl restart holdfast-proxy'; }
listen_on() { on 1 "sed -i 's/^HOLDFAST_LISTEN=.*/HOLDFAST_LISTEN=$1/' /etc/holdfast/proxy.env"; }

# under_visits COMMAND...
under_visits() {
    local visitor
    open_stream
    rm -f "$work/done"
    while [ ! -e "$work/done" ]; do visit && sleep 0.1; done >"$work/visits" &
    visitor=$!
    quietly "$@"
    touch "$work/done"
    wait "$visitor"
    note "the slowest of $(wc -l <"$work/visits") visits took $(cut -d' ' -f3 "$work/visits" | sort -n | tail -n 1) s"
    check "the next proxy serves" "$(through 1 "$URL")" page
}

[ -n "${RELEASED_DEB:-}" ] || package_released "$work/released.deb"
cp "${HOLDFAST_DEB:-target/holdfast.deb}" "$work/shared/new.deb"
HOLDFAST_DEB=${RELEASED_DEB:-$work/released.deb} new_machine 1
quietly cli init --domain example.net --address 10.0.0.1
cp "$work/1/etc/holdfast/proxy-ca.pem" "$work/"
quietly cli templates put app /mnt/shared/app.json
quietly cli hosts add shop.example.net --key shop --template app --public

step "The upgrade"
quietly on 1 'dpkg -i /mnt/shared/new.deb'
processes() { on 1 'systemctl show --value --property MainPID holdfast-{controller@1,drone,proxy,renew}'; }
before=$(processes)
show 1 'holdfast upgrade' && fail "a cluster without isolation is upgraded before its operator has chosen"
said 'holdfast machines isolate-backends --off'
on 1 'systemctl reload holdfast-drone' 2>/dev/null && fail "its drone is reloaded"
check "the released programs keep running" "$(processes)" "$before"
quietly cli machines isolate-backends --off
under_visits cli upgrade
check "no visit was refused" "$(grep -c "^000 $CURL_REFUSED " "$work/visits")" 0

step "A restart, also under 16 clients that keep their connections"
use_proxies 1
python3 tests/deploy/writers.py 16 "$URL/" "$work/proxy-ca.pem" "$work/proxies" >"$work/served" 2>"$work/failed" &
writers=$!
wait_until "$WAIT_S" test -s "$work/served" || fail "no write: $(cat "$work/failed")"
under_visits restart
kill "$writers"
check "no visit has failed" "$(grep -v '^200 0 ' "$work/visits")" ""
check "none of $(wc -l <"$work/served") writes has failed" "$(cat "$work/failed")" ""

step "Another address with the same port"
on 1 'echo 1 >/proc/sys/net/ipv6/bindv6only'
listen_on '[::]:443'
restart
check "it serves IPv4" "$(through 1 "$URL")" page
check "and IPv6" "$(on 1 "curl -sS --cacert /etc/holdfast/proxy-ca.pem --connect-to '::[::1]:' $URL")" page

step "Without IPv6"
printf '[Service]\nRestrictAddressFamilies=~AF_INET6\n' >"$work/1/etc/systemd/system/holdfast-proxy.service.d/ipv4.conf"
on 1 'systemctl daemon-reload'
restart
check "it listens on IPv4 alone" "$(on 1 'ss -Hltn sport = 443' | awk '{print $4}')" 0.0.0.0:443

step "A failed start and a stop close the port, so that visitors try another machine"
listen_on wrong
restart 2>/dev/null && fail "it has started"
wait_until "$WAIT_S" is_refused || fail "the port is open"
listen_on 0.0.0.0:443
restart
open_stream
on 1 'systemctl stop --no-block holdfast-proxy'
wait_until "$WAIT_S" is_refused || fail "the port is open"
check "the stream is still served" "$(on 1 'systemctl show --value --property SubState holdfast-proxy')" stop-sigterm
on 1 'systemctl kill holdfast-proxy; systemctl start holdfast-proxy'

step "The downgrade"
quietly on 1 'dpkg -i holdfast.deb'
restart
check "the released proxy serves" "$(through 1 "$URL")" page
step "All checks hold."
