#!/usr/bin/env bash
# The suites of `make test` and `make test-NAME`. Their settings are environment variables, which make passes on.
# shellcheck disable=SC2086 # a setting may be several words
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
. tests/tasks.sh

readonly RELEASED=9b460cc2
readonly SOAK=(--profile soak --features jemalloc)

# Arguments go to nextest.
run_tests() {
    install_nextest
    tests/report-skips.sh "${CARGO:-cargo}" nextest run "$@"
}

task_default() {
    .ci/prerequisites.sh quick
    .cargo/rocksdb.sh debug >/dev/null
    # Cargo also builds the programs of each crate that it tests. Most of these tests wait, so more can run at once.
    run_tests --workspace --exclude=holdfast-{bench,fuzz,model} --tests --test-threads 8 -E "$(tier quick)"
}

task_filter() {
    .ci/prerequisites.sh quick
    build_programs
    run_tests --package holdfast-tests --test integration -- $FILTER
}

# Everything that it makes ends with it. SEED repeats the faults of an earlier run.
task_torture() {
    .ci/prerequisites.sh test
    build_programs
    target/debug/torture --minutes "${MINUTES:-60}" ${SEED:+--seed $SEED} ${TORTURE_FLAGS-}
}

task_integration() { ## what CI runs after `make test`; installs servers and browsers, and needs root and Docker
    .ci/prerequisites.sh test
    build_programs
    # Only the client has doctests, which `make tidy` checks.
    cargo test --package holdfast-client --doc
    run_tests --workspace --exclude=holdfast-{bench,model} --tests -E "$(tier integration)"
}

task_long() { ## the tests in tests/tiers/long.txt; needs root and Docker
    .ci/prerequisites.sh test
    .ci/prerequisites.sh long
    build_programs
    run_tests --workspace --exclude=holdfast-{bench,fuzz} --tests -E "$(tier long)"
}

task_crates() { ## each program and the client type-check alone, and rustdoc has no warning
    .ci/prerequisites.sh
    tests/features/unify.py --check
    RUSTDOCFLAGS="-D warnings" cargo doc --no-deps --document-private-items --keep-going
    for package in cli client controller drone proxy; do
        cargo check --locked --package "holdfast-$package"
    done
}

task_upgrade() { ## mix the last release's programs with today's under load, go back and forward
    .ci/prerequisites.sh test
    build_programs
    tests/build-released.sh "$RELEASED"
    run_tests --package holdfast-tests --test integration --run-ignored all --test-threads 3 upgrade::
}

task_install() { ## install each program of the last commit by `cargo install --git`, and run a key
    .ci/prerequisites.sh demo
    tests/deploy/cargo-install.sh
}

task_deploy() { ## the commands of the manual, on the package, the image and the manifests; needs root and Docker
    .ci/prerequisites.sh test
    .ci/prerequisites.sh deploy
    build_programs
    make deb image
    tests/build-released.sh "$RELEASED"
    # It runs alone, since it measures an outage. Each of the others has its own machines and network, and mostly waits.
    tests/deploy/survival.sh
    # shellcheck disable=SC2016 # the inner shell expands it
    printf 'tests/deploy/%s.sh\n' day-two join machines upgrade upgrade-installed lost-machines acme isolation \
        planned-steps proxy-port key-store |
        xargs --max-procs=2 --max-args=1 sh -c 'output=$("$0" 2>&1); code=$?; printf "%s\n" "$0: exit code $code" "$output"; exit $code'
    tests/deploy/quickstart.sh
    python3 -m venv target/tools/python
    target/tools/python/bin/pip install --quiet kubernetes-validate==1.37.0
    target/tools/python/bin/kubernetes-validate --strict deploy/kubernetes/*.yaml
    target/tools/python/bin/python tests/deploy/pods.py
    tests/deploy/demo.sh
}

task_kubernetes() { ## form, update, back up and restore deploy/kubernetes on three kubelets; needs root, Docker and micromamba
    .ci/prerequisites.sh kubernetes
    make image
    tests/deploy/kubernetes.sh
}

task_apps() { ## Gitea, PostgreSQL, WordPress, JupyterLab, Streamlit and Datasette; APPS="customers databases"; needs root and micromamba
    .ci/prerequisites.sh apps
    make dev
    tests/apps/run.sh ${APPS-}
}

task_openapi() { ## compare a cluster with its OpenAPI document, by schemathesis; EXAMPLES=50, SEED=
    .ci/prerequisites.sh openapi
    make dev
    tests/openapi/run.sh --max-examples "${EXAMPLES:-50}" ${SEED:+--seed $SEED}
}

task_stores() { ## saved files on Garage, SeaweedFS and MinIO; STORES="garage minio", FILTER=; needs root and micromamba
    .ci/prerequisites.sh test
    install_nextest
    build_programs
    # The other tests of files use no S3 server, or need one only as a place to save.
    local on_clusters='backlog|ordinary_stores|outages|owners|under_load|wakes|built_in::(backups|code|moves)'
    tests/stores/run.sh tests/report-skips.sh "${CARGO:-cargo}" nextest run --package=holdfast-{files,tests} \
        -E "package(holdfast-files) - test(/^random::/) | test(/^files::($on_clusters)::/)" ${FILTER-}
}

task_bench() { ## the unit tests of the benchmarks
    cargo test --package holdfast-bench
}

task_deny() { ## licences, sources and known vulnerabilities of all dependencies
    local deny
    deny=$(conda_program cargo-deny)
    "$deny" check licenses bans sources
    if "$deny" fetch db; then
        "$deny" check advisories
    else
        echo "NOT CHECKED: known vulnerabilities, because the advisory database cannot be reached." >&2
    fi
}

task_fuzz() { ## feed every decoder with inputs that coverage guides; FUZZ_SECONDS=30 each, TARGETS="apply journal"
    .ci/prerequisites.sh
    # Cargo keeps what a wrapper has compiled apart from the other builds, and shares all dependencies with them.
    RUSTC_WORKSPACE_WRAPPER=$PWD/tests/fuzz/instrument cargo build --features holdfast-fuzz/libfuzzer --example fuzz
    tests/fuzz/run.sh target/debug/examples/fuzz "${FUZZ_SECONDS:-30}" ${TARGETS-}
}

task_model() { ## explore the models within large bounds; a quarter of an hour on two cores, 4 GiB; MODEL_FLAGS=
    .ci/prerequisites.sh
    cargo run "${SOAK[@]}" --bin holdfast-model -- ${MODEL_FLAGS-}
}

task_planted() { ## apply each patch of tests/planted to a copy, and see that `make test` catches it; BUGS="name name"; needs root
    .ci/prerequisites.sh test
    install_nextest
    tests/planted/run.sh
}

task_planted_torture() { ## the same for the torture
    .ci/prerequisites.sh test
    tests/planted/torture.sh
}

task_simulation() { ## SEEDS=10000 clusters on all cores, for at most MINUTES=180; continues an earlier run; not in test-all
    local program=target/soak/holdfast-simulation
    .ci/prerequisites.sh
    cargo build "${SOAK[@]}" --bin holdfast-simulation
    # The journal is of one build, so a changed program begins again.
    "$program" --seeds "0..${SEEDS:-10000}" --stop-after "${MINUTES:-180}" --jobs "$(nproc)" --keep-going \
        --journal "target/simulation-$(sha256sum "$program" | cut -c-12).jsonl"
}

task_soak() { ## the simulation, a million keys, thousands of power losses, abuse and fuzzing, for hours; not in test-all
    task_simulation
    .ci/prerequisites.sh test
    install_nextest
    build_programs "${SOAK[@]}"
    tests/build-released.sh "$RELEASED"
    cargo nextest run --cargo-profile soak --features jemalloc --profile soak --run-ignored only
    FUZZ_SECONDS=${FUZZ_SECONDS:-600} task_fuzz
}

run_task tests/suites.sh "make test-" "${1:-help}"
