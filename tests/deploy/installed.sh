# shellcheck shell=bash
# What the scripts share whose cluster `holdfast init` has set up. To be sourced after nspawn.sh.
# shellcheck disable=SC2154 # nspawn.sh sets $work

# The machine whose command line the checks use.
admin=1

cli() { on "$admin" "holdfast $*"; }
quietly() { "$@" &>"$work/output" || fail "$*: $(cat "$work/output")"; }
new_machine() {
    boot "$1"
    quietly follow "$1" start/install "Install the package"
}
token_said() { grep -o 'hfjoin1\.[^ ]*' "$work/said"; }
joins() { EDIT="s|TOKEN|$2|" follow "$1" start/install "Form the cluster" 2; }

# replace NUMBER: removes a machine that is off, and lets a new one with its name and address join.
replace() {
    local token
    EDIT="s/three/${HOST_NAMES[$1]}/" follow "$admin" operating/machines "Replace a dead machine"
    token=$(token_said)
    destroy "$1"
    new_machine "$1"
    joins "$1" "$token"
}

has_three_copies() { [ "$(cli files status --json | jq .copies)" = 3 ]; }
await_three_copies() {
    wait_until "$WAIT_S" has_three_copies || fail "there are not three copies: $(cli files status 2>&1)"
    show "$admin" 'holdfast files status'
}

ready_drones() { cli drones list --json | jq -r '.[] | select(.ready) | .name' | sort; }

# only_on DRONE COMMAND...: runs the command while the other drones take no backends.
only_on() {
    local others drone
    others=$(ready_drones | grep -vx "$1")
    for drone in $others; do quietly cli drones drain "$drone"; done
    quietly "${@:2}"
    for drone in $others; do quietly cli drones undrain "$drone"; done
}

# key_drone KEY
key_drone() { cli keys show "$1" --json | jq -r .drone; }

# move_key KEY DRONE
move_key() {
    [ "$(key_drone "$1")" = "$2" ] || only_on "$2" cli keys restart "$1"
    [ "$(key_drone "$1")" = "$2" ] || fail "the key has not moved to $2"
}

# Like a load balancer, a client leaves out the proxies of machines that are down.
use_proxies() { echo "$*" >"$work/proxies.new" && mv "$work/proxies.new" "$work/proxies"; }

# through PROXY URL [OPTION...]
through() { curl -fsS --max-time 120 --cacert "$work/proxy-ca.pem" --connect-to "::10.0.0.$1:" "${@:3}" "$2"; }

# restore_with FLAGS NUMBER...: restores on the first machine, while these machines' old controllers still run.
restore_with() {
    local m first cluster consent=
    show 1 "holdfast restore --yes $1" && fail "the restore has begun beside old controllers"
    said 'a controller of the old cluster responds'
    for m in "${@:2}"; do on "$m" 'systemctl disable --quiet --now holdfast-controller@1'; done
    : >"$work/restore.log"
    on 1 "holdfast restore --yes $1" &>>"$work/restore.log" &
    first=$!
    wait_until "$WAIT_S" grep -q -- '--join ' "$work/restore.log" || fail "it prints no command: $(cat "$work/restore.log")"
    cluster=$(grep -m 1 -Po -- '--join \K[^@]+' "$work/restore.log")
    [[ $1 != *--accept-loss* ]] || consent=' --accept-loss'
    for m in "${@:2}"; do
        EDIT="s/CLUSTER.*/&$consent/; s/CLUSTER/$cluster/" follow "$m" operating/backup Restore 3
    done
    wait "$first" || fail "the restore has failed: $(cat "$work/restore.log")"
    step "10.0.0.1 has printed meanwhile"
    sed 's/^/    /' "$work/restore.log"
}
