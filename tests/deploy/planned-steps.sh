#!/usr/bin/env bash
# Apache and gunicorn each serve 16 clients through a deploy, a rollback, a drain, a drone's stop and an
# upgrade. No request may fail, and none is repeated. See nspawn.sh for the machines.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. tests/deploy/lib.sh
. tests/deploy/documents.sh
. tests/deploy/nspawn.sh
. tests/deploy/installed.sh
isolate debian-root-servers apache2-bin,gunicorn "$@"

readonly CLIENTS=16 SERVERS=(apache gunicorn)

# In both servers a child process works for each POST, as a database would.
cat >"$work/shared/work.cgi" <<'END'
#!/bin/sh
sleep 1 && printf 'Content-Type: text/plain\n\ndone\n'
END
chmod +x "$work/shared/work.cgi"
cat >"$work/shared/apache.conf" <<'END'
ServerRoot /usr/lib/apache2
LoadModule mpm_prefork_module modules/mod_mpm_prefork.so
LoadModule authz_core_module modules/mod_authz_core.so
LoadModule alias_module modules/mod_alias.so
LoadModule cgi_module modules/mod_cgi.so
ServerName localhost
Listen ${HOST}:${PORT}
StartServers 20
MaxSpareServers 20
DefaultRuntimeDir /tmp
PidFile /tmp/apache.pid
ErrorLog /tmp/apache.log
ScriptAliasMatch ^/ /mnt/shared/work.cgi
END
cat >"$work/shared/app.py" <<'END'
import subprocess, time

def application(environ, respond):
    respond("200 OK", [])
    if environ["REQUEST_METHOD"] == "POST":
        yield subprocess.check_output("/mnt/shared/work.cgi")
    while environ["PATH_INFO"] == "/stream":
        yield b"event\n"
        time.sleep(1)
END
# shellcheck disable=SC2016 # the backend's shell expands these
declare -rA COMMAND_OF=(
    [apache]='exec /usr/sbin/apache2 -f /mnt/shared/apache.conf -DFOREGROUND'
    [gunicorn]='exec gunicorn --pythonpath /mnt/shared --threads 20 --bind "$HOST:$PORT" app'
)
declare -A url_of

# deploy VERSION SERVER
deploy() {
    jq --null-input --arg version "$1" --arg script "${COMMAND_OF[$2]}" \
        '{executable: {command: ["sh", "-c", $script], env: {VERSION: $version}}, files: true}' \
        >"$work/shared/$2.json"
    quietly cli templates deploy "$2" "/mnt/shared/$2.json"
}
has_two_drones() { [ "$(ready_drones | wc -l)" -eq 2 ]; }
await_drones() { wait_until "$WAIT_S" has_two_drones || fail "a drone is not ready: $(cli drones list)"; }
backends() { for server in "${SERVERS[@]}"; do cli keys show "$server" --json | jq -r .backend; done; }
served() { wc -l <"$work/$1.served"; }
# all_are_served SERVER COUNT: each client has had a response since there were so many.
all_are_served() { [ "$(tail -n +$(($2 + 1)) "$work/$1.served" | cut -d- -f1 | sort -u | wc -l)" -eq "$CLIENTS" ]; }

# no_request_fails REPLACED: and so many backends are new since the last call.
no_request_fails() {
    local server
    for server in "${SERVERS[@]}"; do
        wait_until "$WAIT_S" all_are_served "$server" "$(served "$server")" ||
            fail "$server does not respond: $(tail -n 3 "$work/$server.failed")"
        check "$server has served $(served "$server") requests, and none has failed" "$(cat "$work/$server.failed")" ""
    done
    check "$1 backends are new" "$(backends | grep -cvxF "${known:-none}")" "$1"
    known=$(backends)
}

for m in 1 2; do new_machine "$m"; done
SECONDS=0
follow 1 start/install "Form the cluster"
joins 2 "$(cli join-tokens create --roles drone,proxy)"
await_drones
cp "$work/1/etc/holdfast/proxy-ca.pem" "$work/"
use_proxies 1 2
quietly cli drones drain dr-two
for server in "${SERVERS[@]}"; do
    deploy 1 "$server"
    quietly cli connect --key "$server" --template "$server" --wait
    url_of[$server]=$(cli keys url "$server" --template "$server" --ttl 1d --json | jq -r .key_url)
    touch "$work/$server".{served,failed}
    python3 tests/deploy/writers.py "$CLIENTS" "${url_of[$server]}" "$work/proxy-ca.pem" "$work/proxies" \
        >>"$work/$server.served" 2>>"$work/$server.failed" &
done
no_request_fails 2

step "A deploy"
for server in "${SERVERS[@]}"; do deploy 2 "$server"; done
no_request_fails 2

step "A rollback"
for server in "${SERVERS[@]}"; do quietly cli templates rollback "$server"; done
no_request_fails 2

step "A drain"
quietly cli drones undrain dr-two
quietly cli drones drain dr-one --deadline 0s --wait
no_request_fails 2

step "A drone's stop"
quietly cli drones undrain dr-one
on 2 'systemctl stop holdfast-drone'
no_request_fails 2
on 2 'systemctl start holdfast-drone'
await_drones

for m in 1 2; do
    step "An upgrade of ${HOST_NAMES[m]}, whose proxy has an open stream"
    through "$m" "${url_of[gunicorn]/\/\?//stream?}" --no-buffer &>"$work/stream-$m" &
    wait_until "$WAIT_S" grep -qs ^event "$work/stream-$m" || fail "no stream: $(cat "$work/stream-$m")"
    quietly follow "$m" operating/upgrade "Upgrade a cluster"
    no_request_fails 0
done
step "All checks hold."
