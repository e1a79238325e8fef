//! Saves of a template's code.

use crate::common::{Bench, MIB, nest, noise, set_mode, set_time, snapshot};
use holdfast_files::{CodeSource, DATA_BYTES_MAX, DEPTH_MAX, Progress};
use holdfast_types::files::Save;
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

fn write(bench: &Bench, path: &str, data: impl AsRef<[u8]>) {
    fs::create_dir_all(bench.dir.join(path).parent().unwrap()).unwrap();
    bench.write(path, data);
}

/// Also returns the bytes that it has uploaded.
async fn upload(bench: &Bench, parent: Option<Save>) -> (Option<Save>, u64) {
    let before = bench.store.stats().uploaded_bytes;
    let source = CodeSource::scan(&bench.dir).unwrap();
    let save = bench.key.save_code(source, bench.next(parent), &Progress::default()).await.unwrap();
    (save, bench.store.stats().uploaded_bytes - before)
}

async fn download(bench: &Bench, save: Option<Save>) -> PathBuf {
    bench.download(save.unwrap().id).await.unwrap()
}

fn files(dir: &Path) -> Vec<String> {
    let paths = snapshot(dir).into_keys().filter(|path| dir.join(path).is_file());
    paths.map(|path| path[2..].to_owned()).collect()
}

fn assert_same_files(got: &Path, expected: &Path) {
    assert_eq!(files(got), files(expected));
    for path in files(got) {
        assert!(fs::read(got.join(&path)).unwrap() == fs::read(expected.join(&path)).unwrap(), "{path}");
    }
}

#[tokio::test]
async fn only_names_contents_and_execute_bits_make_a_new_save() {
    let bench = Bench::new().await;
    write(&bench, "app/views.py", "one");
    write(&bench, "run", "two");
    set_mode(bench.dir.join("app"), 0o700);
    set_mode(bench.dir.join("app/views.py"), 0o600);
    let (first, _) = upload(&bench, None).await;
    set_mode(bench.dir.join("run"), 0o664);
    set_time(&bench.dir.join("run"), 77, 0);
    assert_eq!(upload(&bench, first).await, (None, 0));

    set_mode(bench.dir.join("run"), 0o4700);
    let (second, _) = upload(&bench, first).await;
    let dir = download(&bench, second).await;
    let modes = ["", "app", "app/views.py", "run"].map(|it| dir.join(it).metadata().unwrap().mode() & 0o7777);
    assert_eq!(modes, [0o755, 0o755, 0o644, 0o755]);
    fs::remove_file(bench.dir.join("run")).unwrap();
    assert_eq!(files(&download(&bench, upload(&bench, second).await.0).await), ["app/views.py"]);
}

#[tokio::test]
async fn an_edit_of_the_same_size_in_the_same_second_changes_the_time_of_that_file_alone() {
    let bench = Bench::new().await;
    write(&bench, "edited", "1");
    write(&bench, "kept", "1");
    let (first, _) = upload(&bench, None).await;
    write(&bench, "edited", "2");
    let old = download(&bench, first).await;
    let new = download(&bench, upload(&bench, first).await.0).await;
    let time = |dir: &Path, name: &str| dir.join(name).metadata().unwrap().mtime();
    assert!(time(&new, "edited") > time(&old, "edited"));
    assert_eq!(time(&new, "kept"), time(&old, "kept"));
}

#[tokio::test]
async fn a_rename_uploads_no_data_and_a_path_may_change_its_type() {
    let bench = Bench::new().await;
    write(&bench, "a/large", noise(1, MIB));
    write(&bench, "b", "file");
    let (first, _) = upload(&bench, None).await;
    fs::remove_file(bench.dir.join("b")).unwrap();
    fs::rename(bench.dir.join("a"), bench.dir.join("b")).unwrap();
    symlink("b/large", bench.dir.join("a")).unwrap();
    fs::hard_link(bench.dir.join("b/large"), bench.dir.join("c")).unwrap();
    let (second, bytes) = upload(&bench, first).await;
    assert!(bytes < 5_000, "{bytes}");
    assert_same_files(&download(&bench, second).await, &bench.dir);
}

#[tokio::test]
async fn small_edits_leave_compaction_to_the_next_large_upload() {
    let bench = Bench::new().await;
    (0..40).for_each(|number| write(&bench, &number.to_string(), noise(number, 10_000)));
    let (mut head, _) = upload(&bench, None).await;
    for number in 0..40 {
        write(&bench, &number.to_string(), noise(100 + number, 10_000));
        let (save, bytes) = upload(&bench, head).await;
        assert!(bytes < 16_000, "edit {number} has uploaded {bytes} bytes");
        head = save;
    }
    write(&bench, "large", noise(99, MIB));
    let (head, bytes) = upload(&bench, head).await;
    assert!(bytes > MIB as u64 + 80_000, "{bytes}");
    assert_same_files(&download(&bench, head).await, &bench.dir);
}

#[tokio::test]
async fn unchanged_code_is_uploaded_again_if_the_store_has_lost_an_object() {
    for lost in 0..2 {
        let bench = Bench::new().await;
        write(&bench, "large", noise(1, 5 * MIB));
        let (first, _) = upload(&bench, None).await;
        fs::remove_file(&bench.objects()[lost]).unwrap();
        assert_same_files(&download(&bench, upload(&bench, first).await.0).await, &bench.dir);
    }
}

#[tokio::test]
async fn ignore_files_have_the_syntax_of_git_however_an_editor_has_saved_them() {
    let bench = Bench::new().await;
    let kept = ["a", "app/build", "app/keep.log", "app/top", "dev/.env", "dev/.env.test", "z/x"];
    let ignored = ["app/x", "build/out", "keep.log", "top", "{a,b}"];
    for path in kept.into_iter().chain(ignored).chain([".env", ".git/HEAD", "z/.env", "z/.env.production"]) {
        write(&bench, path, path);
    }
    write(&bench, "app/.holdfastignore", "!keep.log\n/x");
    let text = "*.log\n# comment\n\n/top  \nbuild/\n{a,b}\n!z/**\n!dev/.env\n!.env.test\n";
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for saved in [text.as_bytes(), windows.as_bytes(), &utf16] {
        write(&bench, ".holdfastignore", saved);
        assert_eq!(files(&download(&bench, upload(&bench, None).await.0).await), kept);
    }
    let source = CodeSource::scan(&bench.dir).unwrap();
    assert_eq!(
        source.left_out_by_default,
        [".env", ".git", "z/.env", "z/.env.production"].map(PathBuf::from)
    );
    assert_eq!(source.ignored, 5);
}

#[tokio::test]
async fn a_scan_reports_what_will_not_work_on_a_drone() {
    let bench = Bench::new().await;
    write(&bench, "bin/run", "");
    for (link, target) in [("bin/inside", "../bin/run"), ("bin/python", "/usr/bin/python3"), ("up", "../x")] {
        symlink(target, bench.dir.join(link)).unwrap();
    }
    rustix::fs::mkfifoat(rustix::fs::CWD, bench.dir.join("fifo"), rustix::fs::Mode::RUSR).unwrap();
    let source = CodeSource::scan(&bench.dir).unwrap();
    assert_eq!(source.outside_links, ["bin/python", "up"].map(PathBuf::from));
    assert_eq!(source.special_files, [PathBuf::from("fifo")]);
}

#[tokio::test]
async fn a_scan_refuses_an_empty_directory_a_bad_pattern_and_code_beyond_the_limits() {
    let bench = Bench::new().await;
    let assert_refused = |cause: &str| {
        let error = CodeSource::scan(&bench.dir).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    };
    assert_refused("has no files");
    nest(&bench.dir, "d", DEPTH_MAX + 1);
    assert_refused("128 levels");
    File::create(bench.dir.join("big")).unwrap().set_len(DATA_BYTES_MAX + 1).unwrap();
    assert_refused("16 GiB at big");
    write(&bench, ".holdfastignore", "big\n[z-a]");
    assert_refused(".holdfastignore: line 2");
    write(&bench, ".holdfastignore", format!("[z-a]{}", "x".repeat(500_000)));
    let error = CodeSource::scan(&bench.dir).unwrap_err().to_string();
    assert!(error.contains("invalid range") && error.len() < 400, "{error:.400}");
    let ignore_file = bench.dir.join(".holdfastignore");
    fs::remove_file(&ignore_file).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, ignore_file, rustix::fs::Mode::RUSR).unwrap();
    assert_refused("not a regular file");
}
