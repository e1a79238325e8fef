//! Export and import, against GNU tar and against archives that no honest program writes.

use crate::common::*;
use holdfast_files::{ENTRIES_MAX, FilesError, NAMES_BYTES_MAX};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use tar::EntryType::{self, Char, Directory, GNULongName, Link, Regular, Symlink, XHeader};

fn gnu_tar(dir: &Path, arguments: &[&str]) -> Vec<u8> {
    let mut tar = Command::new("tar");
    let output =
        tar.env("LC_ALL", "C").arg("--numeric-owner").arg("-C").arg(dir).args(arguments).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// One member, with nothing checked. `content` is the target of a link, and otherwise the data.
fn member(entry_type: EntryType, path: &str, content: &str) -> Vec<u8> {
    let (target, data) = if matches!(entry_type, Link | Symlink) { (content, "") } else { ("", content) };
    let mut header = tar::Header::new_gnu();
    header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
    header.as_old_mut().linkname[..target.len()].copy_from_slice(target.as_bytes());
    header.set_entry_type(entry_type);
    header.set_size(data.len() as u64);
    header.set_mode(0o4750);
    header.set_uid(1234);
    header.set_gid(1234);
    header.set_cksum();
    let mut bytes = [header.as_bytes(), data.as_bytes()].concat();
    bytes.resize(bytes.len().next_multiple_of(512), 0);
    bytes
}

/// Pax records, each of which must be 10 to 99 bytes long.
fn pax(records: &[&str]) -> Vec<u8> {
    member(
        XHeader,
        "x",
        &records.iter().map(|record| format!("{} {record}\n", record.len() + 4)).collect::<String>(),
    )
}

fn archive(members: &[Vec<u8>]) -> Vec<u8> {
    [members.concat(), vec![0; 1024]].concat()
}

#[tokio::test]
async fn gnu_tar_and_import_both_restore_an_export_exactly() {
    let bench = Bench::new().await;
    odd_tree(&bench);
    let save = bench.save(None).await;
    let before = bench.store.stats().requests;
    let exported = bench.export(save.id).await.unwrap();
    assert!(bench.store.stats().requests - before < 30);

    let unpacked = bench.unused_path();
    fs::create_dir(&unpacked).unwrap();
    gnu_tar(&unpacked, &["-xpf", exported.to_str().unwrap()]);
    assert_eq!(snapshot(&unpacked), snapshot(&bench.dir));

    nest(&bench.dir, &"d".repeat(200), 30);
    let exported = bench.export(bench.save(Some(save)).await.id).await.unwrap();
    bench.assert_restores(bench.import(fs::read(exported).unwrap()).await.unwrap()).await;
}

#[tokio::test]
async fn each_format_of_gnu_tar_is_imported() {
    let bench = Bench::new().await;
    odd_tree(&bench);
    for version in ["0.0", "0.1", "1.0"] {
        let archive = gnu_tar(&bench.dir, &["-cSf-", "--format=pax", "--sparse-version", version, "."]);
        bench.assert_restores(bench.import(archive).await.unwrap()).await;
    }

    // These formats have whole seconds.
    let bench = Bench::new().await;
    let name = format!("{0}/{0}", "n".repeat(90));
    fs::create_dir(bench.dir.join(&name[..90])).unwrap();
    (0..30).for_each(|at| bench.write_at(&name, at * 20_000, b"segment"));
    ["", &name[..90], &name].iter().for_each(|name| set_time(&bench.dir.join(name), 1000, 0));
    for options in [["-cSf-", "--format=gnu", "."], ["-cf-", "--format=ustar", "."]] {
        bench.assert_restores(bench.import(gnu_tar(&bench.dir, &options)).await.unwrap()).await;
    }
}

#[tokio::test]
async fn an_import_implies_parents_skips_devices_and_lets_the_last_of_a_name_win() {
    let bench = Bench::new().await;
    let members = [
        member(Regular, "a/b/file", "old"),
        member(Link, "hard", "./a/b/file"),
        member(Regular, "./a//b/file", "replaced"),
        member(Regular, "a/b/file", "new"),
        member(Char, "device", ""),
        member(Directory, "a/", ""),
    ];
    let save = bench.import(archive(&members)).await.unwrap();
    assert_eq!((save.files, save.bytes), (4, 6));
    let dir = bench.download(save.id).await.unwrap();
    assert_eq!(["hard", "a/b/file"].map(|name| fs::read_to_string(dir.join(name)).unwrap()), ["old", "new"]);
    let mode = |name| fs::metadata(dir.join(name)).unwrap().mode() & 0o7777;
    assert_eq!(["", "a", "a/b", "hard"].map(mode), [0o700, 0o750, 0o755, 0o750]);
    let exported = fs::read(bench.export(save.id).await.unwrap()).unwrap();
    let mut exported = tar::Archive::new(&exported[..]);
    assert_eq!(exported.entries().unwrap().next().unwrap().unwrap().header().uid().unwrap(), 1234);
}

#[tokio::test]
async fn a_hostile_or_broken_archive_is_refused_with_its_reason() {
    let bench = Bench::new().await;
    bench.write("secret", "outside");
    let (outside, before) = (bench.dir.to_str().unwrap(), snapshot(&bench.dir));
    let (file, secret) = (member(Regular, "file", "data"), format!("{outside}/secret"));
    let sparse = |map| archive(&[pax(&["GNU.sparse.size=100", map]), file.clone()]);
    let cases = [
        (archive(&[member(Regular, &secret, "x")]), "absolute path"),
        (archive(&[member(Regular, "a/../../dir/secret", "x")]), "`..`"),
        (archive(&[pax(&["path=nul\0byte"]), file.clone()]), "invalid name"),
        (archive(&[member(Symlink, "a", outside), member(Regular, "a/secret", "x")]), "through a link"),
        (archive(&[member(Symlink, "a", outside), member(Link, "b", "a/secret")]), "no earlier file"),
        (archive(&[member(Link, "b", &secret)]), "no earlier file"),
        (archive(&[member(Directory, "a", ""), member(Link, "b", "a")]), "no earlier file"),
        (archive(&[member(Regular, "a/b", ""), member(Symlink, "a", outside)]), "replace a directory"),
        (archive(&[member(Symlink, ".", outside)]), "replace a directory"),
        (archive(&[member(Symlink, "a", "")]), "empty or overlong"),
        (archive(&[pax(&["uid=4294967295"]), file.clone()]), "out of range"),
        (archive(&[pax(&["size=18446744073709551615"]), file.clone()]), "malformed"),
        (archive(&[member(GNULongName, "x", &"n".repeat(MIB)), file.clone()]), "exceed"),
        (sparse("GNU.sparse.map=10,2,0,2"), "does not match"),
        (sparse("GNU.sparse.map=98,4"), "does not match"),
        (sparse("GNU.sparse.map=0,3"), "does not match"),
        (b"\x1f\x8b\x08 and so on".to_vec(), "gzip"),
        (noise(1, 2048), "uncompressed tar"),
        (Vec::new(), "truncated"),
        (file[..514].to_vec(), "truncated"),
        (file.clone(), "truncated"),
    ];
    for (archive, reason) in cases {
        let result = bench.import(archive).await;
        assert!(
            matches!(&result, Err(FilesError::Invalid(why)) if why.contains(reason)),
            "{reason}: {result:?}"
        );
    }
    assert_eq!(bench.key.largest().await, Ok(None));
    assert_eq!(snapshot(&bench.dir), before);
}

#[tokio::test]
async fn an_archive_beyond_a_limit_is_refused_by_that_limit() {
    let bench = Bench::new().await;
    // Each of these members implies 100 directories.
    let deep = |number| {
        [member(GNULongName, "x", &format!("{number}{}", "/d".repeat(100))), member(Regular, "x", "")]
    };
    let long = |number: usize| {
        [member(EntryType::GNULongLink, "x", &"t".repeat(4000)), member(Symlink, &number.to_string(), "t")]
    };
    let huge = pax(&["GNU.sparse.size=999999999999999999", "GNU.sparse.map=0,0"]);
    let cases = [
        ((0..=ENTRIES_MAX / 100).flat_map(deep).collect(), "200000 files"),
        ((0..=NAMES_BYTES_MAX / 4000).flat_map(long).collect(), "16 MiB of names"),
        (vec![huge, member(Regular, "huge", "")], "128 TiB"),
    ];
    for (members, limit) in cases {
        let result = bench.import(archive(&members)).await;
        assert!(
            matches!(&result, Err(FilesError::TooLarge(why)) if why.contains(limit)),
            "{limit}: {result:?}"
        );
    }
}

#[tokio::test]
async fn an_export_reports_the_error_of_its_writer() {
    let bench = Bench::new().await;
    bench.write("a", noise(1, 5 * MIB));
    let (save, too_small) = (bench.save(None).await, std::io::Cursor::new([0; 4096]));
    let result = bench.key.export(save.id, too_small, &Default::default()).await;
    assert!(
        matches!(&result, Err(FilesError::Disk(why)) if why.contains("cannot write the archive")),
        "{result:?}"
    );
}
