#!/usr/bin/env bash
# `make test-stores`: runs a test command against real S3 servers from conda-forge, one after the other.
#
#   [STORES="garage seaweedfs minio"] tests/stores/run.sh COMMAND…
#
# Each server listens on 127.0.0.1, keeps its data in a temporary directory, and reports to nobody. The command finds it by the
# variables that tests/s3/src/lib.rs reads.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
readonly TOOLS=$PWD/target/tools/stores
readonly START_TIMEOUT_S=120

# Garage accepts only keys of this form.
readonly BUCKET=holdfast REGION=garage KEY=GK0123456789abcdef01234567
SECRET=$(python3 -c 'import secrets; print(secrets.token_hex(32))')
readonly SECRET

if [ $# -eq 0 ]; then
    echo 'usage: [STORES="garage seaweedfs minio"] tests/stores/run.sh COMMAND…' >&2
    exit 2
fi
if [ ! -x "$TOOLS/bin/garage" ] || [ ! -x "$TOOLS/bin/weed" ] || [ ! -x "$TOOLS/bin/minio" ]; then
    if ! command -v micromamba >/dev/null; then
        echo "micromamba is missing. Install it, so that the S3 servers can be fetched from conda-forge." >&2
        exit 1
    fi
    micromamba create --yes --quiet --prefix "$TOOLS" --override-channels -c conda-forge garage seaweedfs minio-server
fi

server='' work='' ports=()
stop() {
    # The data is thrown away, so there is nothing to shut down in order.
    [ -z "$server" ] || { kill -KILL "$server" && wait "$server"; } 2>/dev/null || true
    [ -z "$work" ] || rm -rf "$work"
    # No flag moves these sockets.
    for port in "${ports[@]}"; do rm -f /tmp/seaweedfs-*-grpc-"$port".sock; done
    server='' work=''
}
trap stop EXIT

free_ports() {
    python3 -c 'import socket, sys
sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(int(sys.argv[1]))]
print(*(it.getsockname()[1] for it in sockets))' "$1"
}

# Repeats a command until it succeeds, and shows the server's log if it never does.
retry() {
    local deadline=$((SECONDS + START_TIMEOUT_S))
    until "$@" >"$work/attempt" 2>&1; do
        if ((SECONDS > deadline)) || ! kill -0 "$server" 2>/dev/null; then
            tail -n 30 "$work/log" "$work/attempt" >&2
            echo "$store did not start: '$*' kept failing." >&2
            exit 1
        fi
        sleep 0.2
    done
}

# put PATH FILE
put() {
    curl --silent --show-error --fail-with-body --max-time 30 --noproxy '*' --request PUT --data-binary "@$2" \
        --aws-sigv4 "aws:amz:$REGION:s3" --user "$KEY:$SECRET" --header 'content-type: application/octet-stream' \
        --header "x-amz-content-sha256: $(sha256sum <"$2" | cut -c-64)" "$endpoint/$1"
}

garage() {
    "$TOOLS/bin/garage" --config "$work/garage.toml" "$@"
}

start_garage() {
    cat >"$work/garage.toml" <<END
metadata_dir = "$work/meta"
data_dir = "$work/data"
db_engine = "sqlite"
replication_factor = 1
rpc_bind_addr = "127.0.0.1:${ports[1]}"
rpc_public_addr = "127.0.0.1:${ports[1]}"
rpc_secret = "$SECRET"

[s3_api]
api_bind_addr = "127.0.0.1:${ports[0]}"
s3_region = "$REGION"
END
    "$TOOLS/bin/garage" --config "$work/garage.toml" server >"$work/log" 2>&1 &
    server=$!
    retry garage status
    retry garage layout assign --zone one --capacity 10G "$(garage node id --quiet | cut -d@ -f1)"
    retry garage layout apply --version 1
    retry garage bucket create "$BUCKET"
    retry garage key import --yes -n holdfast "$KEY" "$SECRET"
    retry garage bucket allow --read --write "$BUCKET" --key holdfast
}

start_seaweedfs() {
    cat >"$work/s3.json" <<END
{"identities": [{"name": "holdfast", "actions": ["Admin", "Read", "Write", "List"],
    "credentials": [{"accessKey": "$KEY", "secretKey": "$SECRET"}]}]}
END
    TMPDIR=$work "$TOOLS/bin/weed" server -dir "$work" -ip 127.0.0.1 -master.telemetry=false \
        -s3 -s3.config "$work/s3.json" -s3.port "${ports[0]}" -s3.port.grpc "${ports[1]}" -s3.port.iceberg 0 \
        -master.port "${ports[2]}" -master.port.grpc "${ports[3]}" \
        -volume.port "${ports[4]}" -volume.port.grpc "${ports[5]}" -volume.max 100 \
        -filer.port "${ports[6]}" -filer.port.grpc "${ports[7]}" \
        -filer.localSocket "$work/filer.sock" -s3.localSocket "$work/s3.sock" >"$work/log" 2>&1 &
    server=$!
    retry put "$BUCKET" /dev/null
    # It accepts one write at once, but holds later ones until it may create more volumes, 15 s after its start.
    retry put "$BUCKET/first" "$work/ready"
    retry curl --silent --show-error --fail-with-body --max-time 30 --noproxy '*' \
        "http://127.0.0.1:${ports[2]}/vol/grow?collection=$BUCKET&count=1"
}

start_minio() {
    MINIO_ROOT_USER=$KEY MINIO_ROOT_PASSWORD=$SECRET MINIO_SITE_REGION=$REGION \
        MINIO_UPDATE=off MINIO_CALLHOME_ENABLE=off MINIO_BROWSER=off \
        "$TOOLS/bin/minio" server --address "127.0.0.1:${ports[0]}" --certs-dir "$work/certs" "$work/data" \
        >"$work/log" 2>&1 &
    server=$!
    retry put "$BUCKET" /dev/null
}

failed=()
for store in ${STORES:-garage seaweedfs minio}; do
    work=$(mktemp -d)
    echo ready >"$work/ready"
    read -ra ports <<<"$(free_ports 8)"
    endpoint=http://127.0.0.1:${ports[0]}
    case $store in
        garage) start_garage ;;
        seaweedfs) start_seaweedfs ;;
        minio) start_minio ;;
        *)
            echo "STORES may name garage, seaweedfs and minio, not $store." >&2
            exit 2
            ;;
    esac
    retry put "$BUCKET/ready" "$work/ready"
    echo "== $store at $endpoint"
    HOLDFAST_TEST_S3=$endpoint HOLDFAST_TEST_S3_BUCKET=$BUCKET HOLDFAST_TEST_S3_REGION=$REGION \
        HOLDFAST_TEST_S3_KEY=$KEY HOLDFAST_TEST_S3_SECRET=$SECRET "$@" || failed+=("$store")
    stop
done
if [ ${#failed[@]} -gt 0 ]; then
    echo "The tests failed on: ${failed[*]}" >&2
    exit 1
fi
