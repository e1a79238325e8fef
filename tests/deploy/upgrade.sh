#!/usr/bin/env bash
# Installs the last release as its own manual says, upgrades it to target/holdfast.deb as today's says, and
# turns TLS on, under requests to one backend, which must not end. See released.sh for the release, and
# nspawn.sh for the machines.
# shellcheck disable=SC2016 # the machines' shells expand these
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. tests/deploy/lib.sh
. tests/deploy/documents.sh
. tests/deploy/nspawn.sh
. tests/deploy/released.sh
isolate debian-root "" "$@"

# Each line of $work/responses is the backend's identity, or `failed`.
send_requests() {
    while sleep 0.2; do
        curl -fsS --max-time 30 "$url" 2>>"$work/errors" | sed 's/ requests=.*//' || echo failed
    done >>"$work/responses"
}
has_responses() { [ "$(grep -c ^key= "$work/responses")" -ge "$1" ]; }
await_responses() {
    wait_until "$WAIT_S" has_responses $(($(grep -c ^key= "$work/responses") + 5)) ||
        fail "the backend does not respond: $(tail -n 3 "$work/errors")"
}

# undisturbed: the first process has served all requests so far, and none has failed since the last call.
undisturbed() {
    await_responses
    check "one process has served all requests since the last check" "$(sort -u "$work/responses")" "$first"
    : >"$work/responses"
}

# The cluster has one proxy, so requests may fail while it restarts.
restart_proxy() {
    undisturbed
    "$@"
    await_responses
    note "$(grep -c ^failed "$work/responses") requests failed while the only proxy restarted"
    check "the same process responds afterwards" "$(grep -v ^failed "$work/responses" | sort -u)" "$first"
    : >"$work/responses"
}

# runs_installed NUMBER UNIT: its main process is the program that is installed now.
runs_installed() {
    eventually "$1" "$2 on 10.0.0.$1 runs the new program" \
        "readlink /proc/\$(systemctl show --value --property MainPID $2)/exe | grep -x '/usr/bin/holdfast-[a-z]*'"
}

# restart_controller NUMBER [SETTING...]
restart_controller() {
    local setting
    for setting in "${@:2}"; do on "$1" "echo HOLDFAST_$setting >>/etc/holdfast/controller-1.env"; done
    on "$1" 'systemctl restart holdfast-controller@1'
}
await_ready() { eventually 1 "$1 is ready" "curl -fsS --cacert /etc/holdfast/ca.pem $1/ctrl/ready"; }

reload_drone() {
    local adoptions='journalctl --unit holdfast-drone | grep -c adopted' before
    before=$(on 5 "$adoptions")
    on 5 'systemctl reload holdfast-drone'
    eventually 5 "the next drone adopts the backend" "[ \$($adoptions) -gt $before ]"
}

package_released "$work/released.deb"
for m in 1 2 3 5; do HOLDFAST_DEB=$work/released.deb boot "$m"; done
SECONDS=0

manual=../${work#"$PWD"/}/released/docs/operating/by-hand
for m in 1 2 3 5; do follow "$m" "$manual" "1. Install the package" >/dev/null; done
follow 1 "$manual" "2. Start the controllers"
for m in 1 2 3; do follow "$m" "$manual" "2. Start the controllers" 2; done
follow 1 "$manual" "3. Form the cluster"
follow 1 "$manual" "3. Form the cluster" 2
follow 1 "$manual" "4. Start a drone and a proxy"
mv "$work"/1/root/{drone,proxy}.env "$work/5/etc/holdfast/"
follow 5 "$manual" "4. Start a drone and a proxy" 2
follow 1 "$manual" "6. Back up every hour"
for m in 2 3; do cp -p "$work"/1/root/{.profile,holdfast-token} "$work/$m/root/"; done
on 1 'holdfast --version' | grep -q "$RELEASED" || fail "the cluster does not run version $RELEASED_VERSION"

on 1 'echo "{\"executable\": {\"command\": [\"sh\", \"-c\", \"echo started; exec /usr/share/holdfast/demo-backend.pl\"]}}" |
    holdfast templates put demo -
    holdfast keys keep notes --template demo' >/dev/null
url=$(on 1 'holdfast connect --key notes --template demo --wait-for-drone --json' | jq -r .url)
first=$(curl -fsS "$url" | sed 's/ requests=.*//')
: >"$work/responses"
send_requests &

on 1 'holdfast snapshot save before.backup; holdfast cluster transfer-leader --to 1' >/dev/null
for m in 1 2 3 5; do cp "${HOLDFAST_DEB:-target/holdfast.deb}" "$work/$m/root/holdfast.deb"; done

step "The first upgraded controller refuses plain text, while the others serve"
data='find /var/lib/holdfast/controller-1 -printf "%p %s %C@\n" | sort'
on 3 'systemctl stop holdfast-controller@1; apt-get install -y --reinstall ./holdfast.deb' >/dev/null
stored=$(on 3 "$data")
on 3 'systemctl start holdfast-controller@1' 2>/dev/null && fail "it has started without TLS"
eventually 3 "it names the step" 'journalctl --unit holdfast-controller@1 --grep HOLDFAST_PLAIN_TEXT=true'
check "its data directory is untouched" "$(on 3 "$data")" "$stored"
on 1 'holdfast lock acquire meanwhile' >/dev/null
undisturbed
for m in 1 2 3; do follow "$m" operating/upgrade "A cluster without TLS"; done
on 3 'systemctl restart holdfast-controller@1; holdfast cluster ready'
step "The last release starts with that setting"
on 2 'systemctl restart holdfast-controller@1; holdfast cluster ready'

for m in 3 2 1; do
    follow "$m" operating/upgrade "A cluster that was installed by hand"
    runs_installed "$m" holdfast-controller@1
    undisturbed
done
follow 5 operating/drones "Restart and upgrade a drone"
runs_installed 5 holdfast-drone
eventually 5 "the next drone adopts the backend" 'journalctl --unit holdfast-drone --grep adopted'
restart_proxy on 5 'systemctl restart holdfast-proxy'
runs_installed 5 holdfast-proxy
eventually 1 "the controllers' states agree" 'holdfast cluster status | grep -w agree'
follow 1 operating/upgrade "Upgrade a cluster" 2
healthy 1
undisturbed
check "the hourly backup still works" "$(on 1 'systemctl start holdfast-backup; ls /var/lib/holdfast/backups | wc -l')" 2

step "access.md: TLS for a running cluster, steps 1 and 2"
on 1 'holdfast certs --dir /mnt/shared/certs 10.0.0.1 10.0.0.2 10.0.0.3' >/dev/null
for m in 1 2 3 5; do
    on "$m" 'install -m 0644 /mnt/shared/certs/ca.pem /etc/holdfast/
        for file in /etc/holdfast/*.env; do echo HOLDFAST_CA=/etc/holdfast/ca.pem >>"$file"; done
        echo export HOLDFAST_CA=/etc/holdfast/ca.pem >>.profile'
done
reload_drone
restart_proxy on 5 'systemctl restart holdfast-proxy'
for m in 1 2 3; do
    on "$m" "install -m 0600 -o holdfast /mnt/shared/certs/10.0.0.$m{,-key}.pem /etc/holdfast/"
    restart_controller "$m"
    await_ready "http://10.0.0.$m:7101"
done

step "Step 3: the API"
for m in 1 2 3; do
    restart_controller "$m" "TLS_CERT=/etc/holdfast/10.0.0.$m.pem" "TLS_KEY=/etc/holdfast/10.0.0.$m-key.pem" \
        "ADVERTISE_URL=https://10.0.0.$m:7101"
    await_ready "https://10.0.0.$m:7101"
    if [ "$m" -eq 1 ]; then
        on 1 'holdfast cluster transfer-leader --to 1' >/dev/null
        eventually 5 "the drone has switched" 'journalctl --unit holdfast-drone --grep "connected.*https://10.0.0.1"'
    fi
done
undisturbed
check "backups work with the old URLs" "$(on 1 'systemctl start holdfast-backup; ls /var/lib/holdfast/backups | wc -l')" 3

step "Step 4: the URLs"
for m in 1 2 3 5; do on "$m" 'sed -i s,http://,https://,g /etc/holdfast/*.env .profile'; done
reload_drone
restart_proxy on 5 'systemctl restart holdfast-proxy'

step "Step 5: the peers"
for m in 1 2 3; do
    restart_controller "$m" "PEER_TLS_CERT=/etc/holdfast/10.0.0.$m.pem" "PEER_TLS_KEY=/etc/holdfast/10.0.0.$m-key.pem" \
        PEER_CA=/etc/holdfast/ca.pem PLAIN_TEXT=
    case $m in
        1) eventually 1 "the first has read its files" 'journalctl --unit holdfast-controller@1 --grep "not speak TLS"' ;;
        2) await_ready https://10.0.0.1:7101 ;;
        3) await_ready https://10.0.0.3:7101 ;;
    esac
done
healthy 1
id=$(on 1 'holdfast keys show notes --json' | jq -r .backend)
for m in 1 2 3; do
    check "controller $m serves the backend's output" "$(on 1 "holdfast --controller https://10.0.0.$m:7101 backends logs $id")" started
done

step "A backend whose lease is not renewed would end within 50 s"
sleep 55
undisturbed
step "All checks hold."
