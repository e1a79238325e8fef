#!/usr/bin/env bash
# `make demo`: a cluster of three controllers and two drones on this machine, a backend that holds a key, the death of the
# leader under it, and under a SQLite database the death of a machine: a controller, its copy of the files and a drone, with their
# disk. Every ✓ is a check; the first one that fails ends the demo with exit code 1. The demo ends by itself and leaves nothing
# running. It needs the binaries in target/debug or $PROGRAMS, Python, and what every Debian has.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. tests/deploy/lib.sh
# A setting meant for another cluster must not reach this one.
unset "${!HOLDFAST_@}"

readonly BIN=${PROGRAMS:-$PWD/target/debug}
readonly CONTROLLERS=3
readonly DRONES=2
readonly ROWS=20
# Where to look for free ports: below the kernel's ephemeral range. The proxy listens on the base port, controllers on
# base + 1, 2, 3 and, for their peers, on base + 101, 102, 103.
readonly BASE_PORT_FIRST=17100 BASE_PORT_STEP=200 BASE_PORT_LAST=31900
readonly READY_TIMEOUT_S=60
readonly CONNECT_TIMEOUT_S=60
readonly STOP_TIMEOUT_S=20

port_free() { ! (exec 3<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; }

base_port_free() {
    local id
    port_free "$1" || return 1
    for ((id = 1; id <= CONTROLLERS; id++)); do
        port_free $(($1 + id)) && port_free $(($1 + 100 + id)) || return 1
    done
}

find_base_port() {
    local base
    for ((base = BASE_PORT_FIRST; base <= BASE_PORT_LAST; base += BASE_PORT_STEP)); do
        if base_port_free "$base"; then
            printf '%s\n' "$base"
            return
        fi
    done
    fail "no free ports between $BASE_PORT_FIRST and $BASE_PORT_LAST"
}

# Pids of the processes of this demo and no others: our data directory, whose name is random, is in their command line,
# environment or working directory.
demo_pids() {
    local dir pid
    for dir in /proc/[0-9]*; do
        pid=${dir#/proc/}
        [ "$pid" = $$ ] || [ "$pid" = "$BASHPID" ] && continue
        if grep -qsF -- "$data_dir" "$dir/cmdline" "$dir/environ" \
            || [[ $(readlink "$dir/cwd" 2>/dev/null) == "$data_dir"* ]]; then
            # A zombie has ended; only its parent has not noticed yet.
            grep -qs '^State:[[:space:]]*Z' "$dir/status" || printf '%s\n' "$pid"
        fi
    done
}

none_left() { [ -z "$(demo_pids)" ]; }

# pid_of PROGRAM WORDS: the pid of our process of that program with these words among its arguments.
pid_of() {
    local pid args
    for pid in $(demo_pids); do
        args=$(tr '\0' ' ' <"/proc/$pid/cmdline" 2>/dev/null) || continue
        if [[ $args == *"$1 "* && "$args " == *" $2 "* ]]; then
            printf '%s\n' "$pid"
            return
        fi
    done
    return 1
}

# family PID: that pid, and those of all its descendants.
family() {
    local status
    printf '%s\n' "$1"
    grep -lsx "PPid:[[:space:]]*$1" /proc/[0-9]*/status | while read -r status; do family "${status//[^0-9]/}"; done || true
}

holdfast() { timeout "$CONNECT_TIMEOUT_S" "$BIN/holdfast" --controller "$urls" "$@"; }

cluster_ready() {
    kill -0 "$dev_pid" 2>/dev/null || fail "holdfast dev ended by itself; its output: $(tail -n 20 "$work/dev.log")"
    [ -n "$(holdfast cluster status --json 2>/dev/null | json_field leader)" ] \
        && [ "$(holdfast drones list --json 2>/dev/null | json_count ready true)" -ge "$DRONES" ]
}

leader() { { holdfast cluster status --json 2>/dev/null || true; } | json_field leader; }

new_leader() {
    local now
    now=$(leader) || return 1
    [ -n "$now" ] && [ "$now" != "$old_leader" ]
}

has_all_copies() { [ "$(holdfast files status --json 2>/dev/null | json_field copies)" = "$CONTROLLERS" ]; }

# connect KEY [FLAG...]
connect() {
    holdfast connect --key "$@" --wait --wait-for-drone --json -- /usr/bin/perl "$PWD/deploy/demo-backend.pl" \
        >"$work/connect.json" 2>"$work/connect.err" \
        || fail "connect failed: $(cat "$work/connect.err")"
    backend_id=$(json_field backend_id <"$work/connect.json")
    token=$(json_field fencing_token <"$work/connect.json")
    spawned=$(json_field spawned <"$work/connect.json")
    address=$(json_field address <"$work/connect.json")
    if [ -z "$backend_id" ] || [ -z "$token" ] || [ -z "$address" ]; then
        fail "connect answered without backend, token or address: $(cat "$work/connect.json")"
    fi
}

# ask: sets answer, which the backend gives about itself, and self, the part that no other process could give.
ask() {
    answer=$(http_get "$address") || fail "the backend does not answer on $address"
    self=${answer% requests=*}
}

# rows METHOD [BODY]: sends a request to the key URL, and prints the body of a 200 response. It goes to the proxy's address,
# because not every resolver knows the names below `localhost`.
rows() {
    local host=${key_url#http://} body=${2:-} response
    # shellcheck disable=SC2016 # expanded by the inner shell
    response=$(timeout "$CONNECT_TIMEOUT_S" bash -c '
        exec 3<>"/dev/tcp/127.0.0.1/$1" || exit 1
        printf "%s /%s HTTP/1.1\r\nHost: %s\r\nConnection: close\r\nContent-Length: %s\r\n\r\n%s" "${@:2}" >&3
        cat <&3' - "$base_port" "$1" "${host#*/}" "${host%%/*}" "${#body}" "$body") || fail "$1 of the key URL got no response"
    [[ $response == HTTP/1.?" 200"* ]] || fail "$1 of the key URL failed: $response"
    printf '%s\n' "${response#*$'\r\n\r\n'}"
}

# Sets drone and token to those of the holder of the key 'list'.
find_holder() {
    holdfast keys show list --json >"$work/key.json" || fail "the key 'list' is not held"
    drone=$(json_field drone <"$work/key.json")
    token=$(json_field token <"$work/key.json")
}

# have_ended PID...
have_ended() {
    local pid
    for pid; do
        ! grep -qs '^State:[[:space:]]*[^Z[:space:]]' "/proc/$pid/status" || return 1
    done
}

stop() {
    local pid
    if [ -n "$dev_pid" ]; then
        kill -TERM "$dev_pid" 2>/dev/null || true
        # Its drones need a majority of the controllers until they have stopped.
        wait_until "$STOP_TIMEOUT_S" have_ended "$dev_pid" || true
        [ -z "$restarted_pid" ] || kill -TERM "$restarted_pid" 2>/dev/null || true
        wait_until "$STOP_TIMEOUT_S" none_left || true
    fi
    stray=$(demo_pids | tr '\n' ' ')
    for pid in $stray; do
        kill -KILL "$pid" 2>/dev/null || true
    done
    dev_pid=
}

cleanup() {
    local code=$?
    trap - EXIT
    stop
    if [ "$code" -ne 0 ] && [ -s "$work/dev.log" ]; then
        printf '\nThe end of the output of holdfast dev:\n' >&2
        tail -n 40 "$work/dev.log" >&2
    fi
    rm -rf "$work"
    exit "$code"
}

for binary in holdfast holdfast-controller holdfast-drone holdfast-proxy; do
    [ -x "$BIN/$binary" ] || fail "$BIN/$binary is missing; run: make dev"
done

python=$(python3 -c 'import sqlite3, sys; print(sys.executable)') || fail "python3 is missing; run: make demo"

dev_pid='' restarted_pid='' stray=''
work=$(mktemp -d "${TMPDIR:-/tmp}/holdfast-demo.XXXXXXXX")
data_dir=$work/data
trap cleanup EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

base_port=$(find_base_port)
urls=
for ((id = 1; id <= CONTROLLERS; id++)); do
    urls+=${urls:+,}http://127.0.0.1:$((base_port + id))
done

say "1. A cluster on this machine: $CONTROLLERS controllers, $DRONES drones"
began=$(now_ms)
"$BIN/holdfast" dev --controllers "$CONTROLLERS" --drones "$DRONES" --base-port "$base_port" --data-dir "$data_dir" \
    </dev/null >"$work/dev.log" 2>&1 &
dev_pid=$!
wait_until "$READY_TIMEOUT_S" cluster_ready || fail "the cluster is not ready after $READY_TIMEOUT_S s"
old_leader=$(leader)
ok "ready after $(($(now_ms) - began)) ms; controller $old_leader leads"

say "2. Connect to the key 'demo', which is free"
connect demo
check "a backend was started" "$spawned" true
first_backend=$backend_id first_token=$token first_address=$address
ask
first_self=$self first_answer=$answer
note "backend $backend_id at $address, fencing token $token"
note "it says: $answer"
check "the backend was given its own id and token" "${answer%% pid=*}" "key=demo backend=$backend_id token=$token"

say "3. Connect again, while it is held"
connect demo
check "no second backend was started" "$spawned" false
check "same backend" "$backend_id" "$first_backend"
check "same fencing token" "$token" "$first_token"

say "4. Kill the leader: kill -9 of controller $old_leader"
# The first controller of the list that forms the cluster is member 1, and dev names the data directories in the same order.
leader_pid=$(pid_of holdfast-controller "--data-dir $data_dir/controller-$old_leader") \
    || fail "no process of controller $old_leader is found"
mapfile -d '' leader_command <"/proc/$leader_pid/cmdline"
kill -KILL "$leader_pid"
began=$(now_ms)
connect demo
ok "connected again $(($(now_ms) - began)) ms after the kill"
check "no second backend was started" "$spawned" false
check "same backend" "$backend_id" "$first_backend"
check "same fencing token" "$token" "$first_token"
check "same address" "$address" "$first_address"
ask
note "before: $first_answer"
note "after:  $answer"
check "the very process that answered before answers now" "$self" "$first_self"
wait_until "$READY_TIMEOUT_S" new_leader || fail "no other leader after $READY_TIMEOUT_S s"
ok "controller $(leader) leads now, no longer $old_leader"
"${leader_command[@]}" </dev/null >>"$data_dir/controller-$old_leader.log" 2>&1 &
restarted_pid=$!
disown "$restarted_pid"
wait_until "$READY_TIMEOUT_S" has_all_copies || fail "controller $old_leader is not back after $READY_TIMEOUT_S s"
ok "controller $old_leader is started again, and all $CONTROLLERS controllers keep a copy of the keys' files"

say "5. End the backend, and connect once more"
holdfast backends terminate "$first_backend" --hard >"$work/terminate.out" 2>&1 \
    || fail "terminate failed: $(cat "$work/terminate.out")"
connect demo
check "a new backend was started" "$spawned" true
[ "$backend_id" != "$first_backend" ] || fail "it has the old backend's id"
[ "$token" -gt "$first_token" ] || fail "its fencing token $token is not larger than $first_token"
ok "its fencing token is larger: $token > $first_token"

say "6. Write $ROWS rows to a SQLite program, through the URL of the key 'list', which has files and a ttl of 6 s"
holdfast templates put rows - >"$work/put.out" 2>&1 <<END || fail "templates put failed: $(cat "$work/put.out")"
{"executable": {"command": ["$python", "$PWD/deploy/rows/server.py"]}, "files": {"max_bytes": 1000000000, "max_files": 100000}, "ttl_ms": 6000}
END
holdfast connect --key list --template rows --key-url 1h --wait --wait-for-drone --json >"$work/connect.json" 2>"$work/connect.err" \
    || fail "connect failed: $(cat "$work/connect.err")"
key_url=$(json_field key_url <"$work/connect.json")
find_holder
first_token=$token first_drone=$drone
note "${key_url%%\?*} leads to deploy/rows/server.py on drone $drone, fencing token $token"
# The processes are found first, so that the machine dies right after the last response.
drone_pid=$(pid_of holdfast-drone "--name $drone") || fail "no process of drone $drone is found"
mapfile -t machine < <(family "$drone_pid")
disk=$(grep -zxF -A 1 -- --data-dir "/proc/$drone_pid/cmdline" | tail -zn 1 | tr -d '\0')
[[ $disk == "$data_dir"/drone-* ]] || fail "the data directory of drone $drone is not one of this demo: '$disk'"
# The drone shares its machine with the controller of the same number.
controller=${disk##*-}
controller_pid=$(pid_of holdfast-controller "--data-dir $data_dir/controller-$controller") \
    || fail "no process of controller $controller is found"
machine+=("$controller_pid")
disks=("$disk" "$data_dir/controller-$controller" "$data_dir/files-$controller")
[ -d "$data_dir/files-$controller" ] || fail "controller $controller has no copy of the files"
for ((row = 1; row <= ROWS; row++)); do
    rows POST "row $row" >/dev/null
done
ok "all $ROWS writes are acknowledged"

say "7. Destroy that machine: drone $drone, controller $controller, its copy of the files, and their disk"
# All are stopped first, so that none can report the death of another. Some then die with their parents.
kill -STOP "${machine[@]}"
kill -KILL "${machine[@]}" 2>/dev/null || true
began=$(now_ms)
note "kill -9 of drone $drone, its guards, its backends and controller $controller: ${machine[*]}"
wait_until "$STOP_TIMEOUT_S" have_ended "${machine[@]}" || fail "one of these processes has survived"
[ "$controller_pid" != "$restarted_pid" ] || restarted_pid=
note "rm -rf ${disks[*]}"
rm -rf "${disks[@]}"
found=$(rows GET)
took_ms=$(($(now_ms) - began))
check "the same URL has all $ROWS rows, $took_ms ms after the kill" "$found" "$(seq -f 'row %g' "$ROWS")"
find_holder
[ "$drone" != "$first_drone" ] || fail "the new backend is on the dead drone $drone"
[ "$token" -gt "$first_token" ] || fail "its fencing token $token is not larger than $first_token"
ok "the key runs on drone $drone, with a larger fencing token: $token > $first_token"
rows POST "one more" >/dev/null
ok "the two remaining controllers save the next write"

say "8. Stop everything"
stop
[ -z "$stray" ] || fail "these processes had to be killed after $STOP_TIMEOUT_S s: $stray"
ok "nothing is left running"
printf '\nThat was the demo. By hand: see the examples in README.md.\n'
