//! A save costs what has changed, also in a directory with many files, and keeps up while programs make and
//! delete them.

use super::shell::{ShellService, make_tree};
use holdfast_tests::harness::{LONG, skip, wait_slowly};
use serde_json::json;
use std::process::Command;

const DIGEST_OF_TREE: &str = "find tree -type f -exec sha256sum {} + | sort | sha256sum";
/// Keeps the user's settings away from git, and git from working on in the background.
const GIT: &str = r#"
    export GIT_CONFIG_GLOBAL=/dev/null GIT_CONFIG_NOSYSTEM=1
    git() { command git -c user.name=test -c user.email=test@example.com -c gc.auto=0 -c maintenance.auto=false "$@"; }
"#;

#[tokio::test]
async fn a_write_of_one_byte_beside_thousands_of_files_uploads_little_and_the_key_moves_with_all_of_them() {
    const FILES: usize = 5_000;
    let app = ShellService::start(json!(true)).await;
    let shell = app.shell().await;
    shell.run(&make_tree(FILES)).await;
    app.service.visitor.write().await;
    app.wait_watched(FILES).await;

    // Each write adds a file, and the last ones also follow a change deep in the tree.
    for command in ["true", "true", "printf x >>tree/25/aa", "printf x >>tree/50/ab"] {
        let before = app.counter("uploaded_bytes").await;
        shell.run(command).await;
        app.service.visitor.write().await;
        let uploaded = app.counter("uploaded_bytes").await - before;
        assert!((1..32_000).contains(&uploaded), "{command}: {uploaded} bytes were uploaded");
    }
    app.assert_saved(&[]).await;

    let digest = shell.run(DIGEST_OF_TREE).await;
    let elsewhere = app.move_away().await;
    assert_eq!(elsewhere.run("find tree -type f | wc -l").await, FILES.to_string());
    assert_eq!(elsewhere.run(DIGEST_OF_TREE).await, digest);
}

#[tokio::test]
async fn keys_show_names_a_large_file_that_saves_have_to_read() {
    let app = ShellService::start(json!(true)).await;
    let shell = app.shell().await;
    // The command leaves the line out if the drone is slow to respond.
    wait_slowly("`keys show` names the file", LONG, async || {
        shell.run("mkdir -p db; truncate -s 20M db/table; printf x >>db/table").await;
        app.service.visitor.write().await;
        let shown = app.service.site.holdfast(&["keys", "show", "k"], 0).await;
        if shown.contains("had to read all of db/table (20 MiB, changed)") { Ok(()) } else { Err(shown) }
    })
    .await;
}

/// Runs the commands while clients write. No write may fail, and the save after each command must equal the
/// directory.
async fn run_under_writes(commands: &[String]) -> ShellService {
    let app = ShellService::start(json!(true)).await;
    let shell = app.shell().await;
    let writers = app.service.visitor.writers(2);
    app.service.visitor.wait_acks(2).await;
    for command in commands {
        shell.run(command).await;
        app.assert_saved(&[]).await;
    }
    writers.finish().await;
    assert_eq!(app.service.visitor.failures(), [""; 0]);
    app
}

async fn unpack_and_delete(files: usize) {
    let pack = format!("{}; tar -czf tree.tgz tree; rm -r tree", make_tree(files));
    let unpack = format!("tar -xzf tree.tgz; test $(find tree -type f | wc -l) = {files}");
    let app = run_under_writes(&[pack, unpack, "rm -r tree".to_owned()]).await;
    let elsewhere = app.move_away().await;
    assert_eq!(elsewhere.run("ls | grep -v ^row-").await, "tree.tgz");
}

#[tokio::test]
async fn no_write_fails_while_thousands_of_files_are_unpacked_and_deleted() {
    unpack_and_delete(3_000).await;
}

#[tokio::test]
#[ignore = "long: make test-soak"]
async fn no_write_fails_while_a_hundred_thousand_files_are_unpacked_and_deleted() {
    unpack_and_delete(100_000).await;
}

#[tokio::test]
async fn no_write_fails_while_git_clones_and_packs_a_repository() {
    if Command::new("git").arg("--version").output().is_err() {
        skip("git is not installed");
        return;
    }
    let commit =
        format!("git init -q origin; cd origin; {}; git add .; git commit -qm first", make_tree(500));
    // A local clone shares its objects with the origin by hard links, which `gc` then deletes one name at a
    // time.
    let clone = "git clone -q origin linked; git clone -q --no-local origin fetched";
    let pack = "git -C origin gc -q --prune=now; git -C linked gc -q --prune=now";
    let app =
        run_under_writes(&[commit.as_str(), clone, pack].map(|command| format!("{GIT}{command}"))).await;

    let check = "for it in origin linked fetched; do git -C $it fsck --strict; git -C $it diff --exit-code HEAD; done";
    app.move_away().await.run(&format!("{GIT}{check}")).await;
}
