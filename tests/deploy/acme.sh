#!/usr/bin/env bash
# Takes a Django application live with the commands of docs/start/install.md, and opens it in Chromium.
# Then it ships version 2, kills a machine in mid-order, replaces every machine, and waits for a renewal, with
# no further command for code or certificates. See nspawn.sh for the machines, and internet.sh for DNS and CA.
# shellcheck disable=SC2016 # the machines' shells expand these
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. tests/deploy/lib.sh
. tests/deploy/documents.sh
. tests/deploy/nspawn.sh
. tests/deploy/installed.sh
. tests/deploy/internet.sh
. tests/deploy/sample-apps.sh

# A renewal is due after two thirds of it, and the order that is interrupted must come before that.
readonly LIFETIME_S=900
readonly WHEELS=target/tools/wheels
[ -x target/debug/holdfast ] || fail "the workstation's command line is missing. Run: make dev"
[ $$ -eq 1 ] ||
    python3 -m pip download --quiet --dest "$WHEELS" 'django==5.2.*' gunicorn whitenoise
isolate debian-root-acme "$INTERNET_PACKAGES,python3-pip,nodejs" "$@"

# enter NUMBER COMMAND: prints and runs it.
enter() {
    printf '  %s$ %s\n' "${HOST_NAMES[$1]}" "$2"
    show "$1" "$2"
}

# records ZONE: those of the manual.
records() { grep -E "^\S+\.$1\. +(A|NS|CNAME) " docs/start/install.md; }

# visit URL [OPTION...]: resolves the name by DNS, and trusts only the public CA.
visit() { curl -fsS --max-time "$WAIT_S" --cacert "$work/shared/public-ca.crt" "$@"; }

# serial NUMBER HOST: of the certificate that this proxy serves. Fails unless it is valid.
serial() {
    openssl s_client -connect "10.0.0.$1:443" -servername "$2" -verify_hostname "$2" -verify_return_error \
        -CAfile "$work/shared/public-ca.crt" </dev/null 2>/dev/null | openssl x509 -noout -serial 2>/dev/null
}

# all_serve HOST: the same valid certificate.
all_serve() {
    local serials m
    serials=$(for m in "${proxies[@]}"; do serial "$m" "$1" || echo "none on $m"; done | uniq)
    [[ $serials =~ ^serial=[0-9A-F]+$ ]] || { sleep 1 && false; }
}

await_certificates() {
    local host
    for host in "${hosts[@]}"; do
        wait_until "$WAIT_S" all_serve "$host" || fail "$host lacks its certificate: $(cli hosts list 2>&1)"
    done
    ok "the proxies ${proxies[*]} serve the same valid certificate for each of ${#hosts[@]} names"
}

# A browser gets a page that reloads itself while a key starts, which --dump-dom does not wait for.
has_loaded() { browse "$1" >"$work/said"; grep -qE '<p>version |ERR_' "$work/said"; }

# opens URL TEXT
opens() {
    wait_until "$WAIT_S" has_loaded "$1" || fail "$1 does not load: $(tail -c 2000 "$work/said")"
    check "Chromium opens ${1%\?*}: $2" "$(grep -Po -m 1 '<p>\Kversion [^<]*|::\KERR_\w+' "$work/said")" "$2"
}

# all_open VERSION
all_open() {
    opens https://acme.example.net/ "version $1 by https: anvil"
    opens https://shop.globex.example/ "version $1 by https: globe"
    opens "$key_url" "version $1 by https: anvil"
}

# ca_count PATTERN: in its log.
ca_count() { on "$INTERNET" 'journalctl --unit ca --output cat' | { grep -c "$1" || true; }; }
has_issued() { sleep 1 && [ "$(ca_count 'Issued certificate')" -ge "$1" ]; }

# Once the CA has begun to validate, its API is unreachable, so the order cannot be finalised. The set
# `callers` records who has ordered.
hold_next_order() {
    on "$INTERNET" 'nft -f - <<END
table ip hold {
    set callers { type ipv4_addr; flags dynamic; }
    set closed { type ipv4_addr; flags dynamic; }
    chain out {
        type filter hook output priority 0;
        tcp dport 80 add @closed { ip saddr }
    }
    chain in {
        type filter hook input priority 0;
        tcp dport 14000 ip daddr @closed drop
        tcp dport 14000 ip length > 500 add @callers { ip saddr }
    }
}
END'
}
has_validated() { sleep 1 && [ "$(ca_count 'set VALID')" -gt "$1" ]; }

# lose NUMBER: the machine dies, and the operator takes it out of DNS.
lose() {
    crash "$1"
    admin=$(($1 % 3 + 1))
    proxies=("$admin" $((admin % 3 + 1)))
    records example.net | grep -v "10.0.0.$1\$" | publish example.net
}

# bring_back NUMBER: a blank machine takes its place, and must serve everything from its first handshake on.
bring_back() {
    local host
    replace "$1"
    for host in "${hosts[@]}"; do serial "$1" "$host" >/dev/null || fail "the new proxy lacks $host"; done
    proxies=(1 2 3)
    records example.net | publish example.net
    await_certificates
    await_three_copies
    move_key globex "dr-${HOST_NAMES[$1]}"
    check "the new machine runs version 2, behind its own proxy" \
        "$(visit https://shop.globex.example/ --connect-to "::10.0.0.$1:")" "<p>version 2 by https: globe</p>"
    healthy "$1"
}

# Fails the test if any proxy serves an invalid certificate meanwhile.
all_are_renewed() {
    local host m now code=0
    sleep 2
    for host in "${hosts[@]}"; do
        for m in 1 2 3; do
            now=$(serial "$m" "$host") || fail "proxy $m has no valid certificate for $host: $(cli hosts list)"
            [ "$now" != "${serial_of[$host]}" ] || code=1
        done
    done
    return "$code"
}
proxy_runs() { for m in 1 2 3; do on "$m" 'systemctl show --property InvocationID holdfast-proxy'; done; }

step "The internet, three machines with the package, and the DNS records"
cp -r "$WHEELS" "$work/shared/wheels"
start_internet "$LIFETIME_S" example.net globex.example initech.example
for m in 1 2 3; do new_machine "$m"; done
for zone in example.net globex.example; do
    records "$zone" | publish "$zone"
    records "$zone" | sed 's/^/    /'
done
check "a local resolver holds port 53" "$(on 1 'ss -Hlunp src 127.0.0.53:53 | grep -c systemd-resolve')" 1
write_shop 1
quietly follow 1 guides/code Python
SECONDS=0

step "Six commands"
enter 1 "$(block start/install "Form the cluster") --acme you@example.net --acme-directory $ACME_DIRECTORY"
said '_acme-challenge\.example\.net\.? +NS +connect\.example\.net'
token=$(token_said)
for m in 2 3; do joins "$m" "$token"; done
commands=$(block start/install "Serve your application")
mapfile -t lines <<<"$commands"
enter 1 "${lines[0]}"
said '\.env'
for line in "${lines[@]:1}"; do enter 1 "$line"; done

step "The customers arrive"
key_url=$(cli keys url acme --template shop --ttl 1d --json | jq -r .key_url)
proxies=(1 2 3)
hosts=(connect.example.net acme.example.net shop.globex.example "$(cut -d/ -f3 <<<"$key_url")")
wait_until "$WAIT_S" has_issued 3 || fail "certificates are missing: $(cli hosts certificate)"
await_certificates
enter 1 'holdfast hosts list; holdfast hosts certificate'
quietly visit https://acme.example.net/ --data item=anvil
quietly visit https://shop.globex.example/ --data item=globe
browse https://shop.globex.example/ >"$work/said" || true
said ERR_CERT_AUTHORITY_INVALID
ok "Chromium warns until it has Pebble's root"
browser_trusts_ca
all_open 1
check "port 80 redirects" "$(visit 'http://shop.globex.example/a?b' -o /dev/null -w '%{redirect_url}')" \
    'https://shop.globex.example/a?b'
serial 1 unknown.globex.example >/dev/null && fail "an unknown name has a certificate"
check "the backend has no .env, and cannot write to its code" \
    "$(cli keys exec acme -- sh -c "'cd \$HOLDFAST_CODE_DIR; touch new 2>/dev/null; ls -A'" | xargs)" \
    "__pycache__ manage.py shop start.sh static vendor"
quietly visit https://acme.example.net/static/admin/css/base.css
ok "static files are served"
check "each customer has a secret of its own" "$(for key in acme globex; do
    cli keys exec "$key" -- python3 -m django diffsettings | grep '^SECRET_KEY '
done | uniq | wc -l)" 2
visit https://acme.example.net/ --data wrong=field &>/dev/null && fail "the view has not failed"
eventually 1 "a view's traceback is in the backend's log" \
    "holdfast backends logs $(cli keys show acme --json | jq -r .backend) | grep MultiValueDictKeyError"

step "Version 2"
on 1 'sed -i "s/version 1/version 2/" shop/shop/urls.py'
enter 1 "$(block guides/code Python 2)"
all_open 2
check "only the cluster's name, the wildcard and Globex have certificates" "$(ca_count 'Issued certificate')" 3

step "A third customer. The machine that orders its certificate dies in mid-order"
echo 'shop CNAME connect.example.net.' | publish initech.example
validated=$(ca_count 'set VALID')
hold_next_order
enter 1 "${lines[2]//globex/initech}"
wait_until "$WAIT_S" has_validated "$validated" || fail "the CA has not validated: $(cli hosts list)"
first=$(on "$INTERNET" 'nft list set ip hold callers' | grep -Po '10\.0\.0\.\K\d')
[[ $first == [123] ]] || fail "not exactly one machine has ordered: $first"
lose "$first"
check "${HOST_NAMES[first]} has died between validation and issuance" "$(ca_count 'Issued certificate')" 3
on "$INTERNET" 'nft delete table ip hold'
hosts+=(shop.initech.example)
await_certificates
check "another has finished that order, without a second validation" \
    "$(ca_count 'Pulled a task.*initech')" 1
opens https://shop.initech.example/ "version 2 by https: "
all_open 2
bring_back "$first"

for m in $((first % 3 + 1)) $(((first + 1) % 3 + 1)); do
    move_key globex "dr-${HOST_NAMES[m]}"
    step "${HOST_NAMES[m]} is destroyed, with Globex on it"
    lose "$m"
    all_open 2
    bring_back "$m"
done
declare -A serial_of
for host in "${hosts[@]}"; do serial_of[$host]=$(serial 1 "$host"); done
runs=$(proxy_runs)

step "A workstation with only a token ships node_modules and a static binary"
mkdir "$work/desk"
cp "$work/1/etc/holdfast/ca.pem" "$work/desk/"
cli tokens create ci --role admin 2>/dev/null | install -m 0600 /dev/stdin "$work/desk/ci.token"
{
    block guides/code "From a workstation or CI"
    block guides/code Node
    block guides/code "A static binary"
} >"$work/desk/commands"
(
    unset "${!HOLDFAST_@}"
    export PATH=$PWD/target/debug:$PATH HOME=$work/desk
    export npm_config_offline=true npm_config_{audit,update_notifier}=false
    cd
    write_chat
    write_server
    bash -ev commands 2>&1 | sed 's/^/    /'
)
page_of() { visit "$(cli keys url "$1" --template "$1" --ttl 1h --json | jq -r .key_url)"; }
check "both respond" "$(page_of chat), $(page_of api)" "hello from node_modules, hello from C"

step "The new machines renew every certificate"
wait_until "$LIFETIME_S" all_are_renewed || fail "not all are renewed: $(cli hosts list)"
await_certificates
check "no proxy was restarted for it" "$(proxy_runs)" "$runs"
all_open 2
enter 1 'holdfast hosts list; holdfast hosts certificate'

step "A rollback, on machines that have never run version 1"
enter 1 'holdfast templates rollback shop'
all_open 1
healthy
note "certificates: $(ca_count 'Issued certificate'); failed validations: $(ca_count 'authz .* set INVALID')"
step "All checks hold."
