#!/usr/bin/env bash
# Runs two customers each of PostgreSQL, and of WordPress with MariaDB, on one isolating drone. All use their
# default ports and sockets. `tests/apps/run.sh databases` provides the namespaces, and a directory as the argument.
set -euo pipefail
. tests/deploy/lib.sh
readonly work=$1 WAIT_S=180 CUSTOMERS=(acme globex)

# put_template NAME FIELDS: its backends run tests/apps/NAME.sh.
put_template() {
    jq --null-input --rawfile script "tests/apps/$1.sh" \
        '{executable: {command: ["sh", "-c", $script], user: "nobody"}, files: true} + '"$2" |
        holdfast templates put "$1" - >/dev/null
}

in_postgresql() { holdfast keys exec "db-$1" --template postgresql -- "${@:2}" </dev/null; }
in_wordpress() { holdfast keys exec "blog-$1" -- "${@:2}" </dev/null; }
sql() { in_postgresql "$1" psql --dbname postgres -qAt --command "${@:2}"; }
await_postgresql() {
    wait_until "$WAIT_S" in_postgresql "$1" pg_isready --quiet || fail "$1's PostgreSQL does not start"
}

# page CUSTOMER PATH [OPTION...]
page() { curl -fsS --max-time "$WAIT_S" "http://$1.keys.localhost:7100/$2" "${@:3}"; }

check_data() {
    local customer protocol rows="select string_agg(note, ' ' order by note) from notes"
    for customer in "${CUSTOMERS[@]}"; do
        await_postgresql "$customer"
        check "PostgreSQL's socket leads $customer to its own rows" \
            "$(sql "$customer" "$rows")" "$customer-socket $customer-tcp"
        check "so does localhost:5432" \
            "$(sql "$customer" "$rows" --host localhost --port 5432)" "$customer-socket $customer-tcp"
        check "WordPress serves $customer's front page" \
            "$(page "$customer" "" | grep -Po '<title>\K[^<]+')" "Blog of $customer"
        for protocol in socket tcp; do
            check "its MariaDB has only its own user, by $protocol" \
                "$(in_wordpress "$customer" mariadb --user=root --protocol="$protocol" --skip-column-names \
                    --execute='select user_login, @@port, @@socket from wordpress.wp_users' | xargs)" \
                "$customer 3306 /run/mysqld/mysqld.sock"
        done
    done
}

holdfast dev --isolate-backends --controllers 1 --data-dir "$work/cluster" --json >"$work/dev.json" &
dev=$!
trap 'kill "$dev" && wait' EXIT
wait_until "$WAIT_S" test -s "$work/dev.json" || fail "holdfast dev is not ready; its logs are in $work/cluster"
put_template postgresql '{ready: "none"}'
put_template wordpress '{}'

say "Four databases on one drone"
for customer in "${CUSTOMERS[@]}"; do
    await_postgresql "$customer"
    holdfast hosts add "$customer.keys.localhost" --key "blog-$customer" --template wordpress --public >/dev/null
    page "$customer" wp-admin/install.php --retry 3 --output /dev/null
done
# All servers run before the first write, so a write to a shared socket would reach the wrong one.
for customer in "${CUSTOMERS[@]}"; do
    sql "$customer" "create table notes (note text); insert into notes values ('$customer-socket')"
    sql "$customer" "insert into notes values ('$customer-tcp')" --host localhost
    page "$customer" 'wp-admin/install.php?step=2' --output "$work/$customer.html" \
        --data "weblog_title=Blog+of+$customer&user_name=$customer&admin_email=$customer@example.net"
    grep -q 'Success!' "$work/$customer.html" || fail "WordPress is not installed: see $work/$customer.html"
done
check_data
check "the machine has none of their ports and sockets" "$(ss -Hlntx | grep -E ':(5432|3306) |PGSQL|mysqld')" ""

say "After a restart of each key"
for customer in "${CUSTOMERS[@]}"; do
    for key in "db-$customer" "blog-$customer"; do holdfast keys restart "$key" >/dev/null; done
done
check_data

say "PHP keeps its sessions"
mkdir -p "$work/forum/public"
# shellcheck disable=SC2016 # PHP's variable
echo '<?php session_start(); echo ++$_SESSION["visits"];' >"$work/forum/public/index.php"
(cd "$work" && bash -e php.block) >/dev/null
holdfast hosts add forum.keys.localhost --key forum --template forum --public >/dev/null
visit_forum() { page forum "" --cookie "$work/cookies" --cookie-jar "$work/cookies"; }
check "a session outlives a request and a restart" \
    "$(visit_forum) $(visit_forum) $(holdfast keys restart forum >/dev/null && visit_forum)" "1 2 3"
