//! Export and import, against GNU tar and against archives that no honest program writes.

use crate::common::*;
use holdfast_files::{ENTRIES_MAX, FilesError, NAMES_BYTES_MAX};
use std::fs;
use std::io::{Read, Write};
use std::os::unix::ffi::OsStrExt;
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
async fn an_export_whose_reader_pauses_goes_on_reading_its_save() {
    let bench = Bench::new().await;
    bench.write("file", noise(1, 2 * MIB));
    let save = bench.save(None).await;
    let (mut reader, writer) = std::io::pipe().unwrap();
    let pause = async {
        // All of the save has been fetched once its first block arrives.
        let begin = move || reader.read_exact(&mut vec![0; BLOCK]).map(|()| reader);
        let _reader = tokio::task::spawn_blocking(begin).await.unwrap().unwrap();
        let before = bench.store.stats().requests;
        tokio::time::pause();
        for _ in 0..50 {
            tokio::time::advance(std::time::Duration::from_secs(1)).await;
        }
        bench.store.stats().requests - before
    };
    let progress = holdfast_files::Progress::default();
    let (_, requests) = tokio::join!(bench.key.export(save.id, writer, &progress), pause);
    assert!(requests > 0);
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
        (noise(1, 2048), "not a tar archive"),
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

fn gzip(data: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(data).unwrap();
    encoder.finish().unwrap()
}

/// With a checksum, as the program writes it. The frame does not state its size, so it needs all of its
/// window.
fn zstd_with_window(data: &[u8], window_log: u32) -> Vec<u8> {
    let mut encoder = zstd::Encoder::new(Vec::new(), 1).unwrap();
    encoder.include_checksum(true).unwrap();
    encoder.window_log(window_log).unwrap();
    encoder.write_all(data).unwrap();
    encoder.finish().unwrap()
}

fn zstd(data: &[u8]) -> Vec<u8> {
    zstd_with_window(data, 20)
}

/// Returns one byte at a time at first, as a pipe may.
struct Trickle(std::io::Cursor<Vec<u8>>);

impl Read for Trickle {
    fn read(&mut self, into: &mut [u8]) -> std::io::Result<usize> {
        let len = if self.0.position() < 1000 { into.len().min(1) } else { into.len() };
        self.0.read(&mut into[..len])
    }
}

#[tokio::test]
async fn a_compressed_archive_is_imported_however_it_was_made() {
    let bench = Bench::new().await;
    // The archive begins with this name, which is also the signature of gzip.
    let name = std::ffi::OsStr::from_bytes(b"\x1f\x8b\x08");
    fs::write(bench.dir.join(name), noise(1, 3 * BLOCK)).unwrap();
    let mut plain = tar::Builder::new(Vec::new());
    plain.append_path_with_name(bench.dir.join(name), name).unwrap();
    let plain = plain.into_inner().unwrap();
    let skippable = b"\x50\x2a\x4d\x18\x04\0\0\0size".to_vec();
    for (how, archive) in [
        ("plain", plain.clone()),
        ("tar -z", gnu_tar(&bench.dir, &["-czf-", "."])),
        ("gzip in members", plain.chunks(300).flat_map(gzip).chain(gzip(b"")).collect()),
        ("padded gzip", [gzip(&plain), vec![0; 10_000]].concat()),
        ("zstd", zstd(&plain)),
        ("zstd --long", zstd_with_window(&plain, 27)),
        ("pzstd", plain.chunks(BLOCK).flat_map(|part| [skippable.clone(), zstd(part)].concat()).collect()),
        ("padded zstd", [zstd(&plain), skippable, vec![0; 10_000]].concat()),
    ] {
        let from = Trickle(std::io::Cursor::new(archive));
        let save = bench.key.import(from, bench.next(None), &Default::default()).await.expect(how);
        let dir = bench.download(save.id).await.unwrap();
        assert!(save.files == 1 && fs::read(dir.join(name)).unwrap() == noise(1, 3 * BLOCK), "{how}");
    }
}

#[tokio::test]
async fn what_is_not_one_whole_archive_is_refused_and_named() {
    let bench = Bench::new().await;
    let file = member(Regular, "file", "data");
    let whole = archive(std::slice::from_ref(&file));
    let at = |offset: usize, bytes: &[u8]| [&vec![0; offset][..], bytes, &[0; 4096]].concat();
    // The checksum comes long after the end marker.
    let padded = [whole.clone(), vec![0; 2 * MIB]].concat();
    let flipped = |mut bytes: Vec<u8>, from_end: usize| {
        *bytes.iter_mut().nth_back(from_end).unwrap() ^= 1;
        bytes
    };
    let cut = |bytes: Vec<u8>| bytes[..bytes.len() - 2].to_vec();
    let cases = [
        (Vec::new(), "it is empty"),
        (vec![0; 10_240], "an archive without members"),
        (at(1024, b"superblock"), "probably a disk image"),
        (at(0x438, b"\x53\xef"), "probably a disk image"),
        (at(0x8001, b"CD001"), "probably a disk image"),
        (at(0x1_0040, b"_BHRfS_M"), "probably a disk image"),
        (at(0, b"PK\x03\x04"), "a zip archive"),
        (at(0, b"\xfd7zXZ\0"), "`xz -dc FILE`"),
        (at(0, b"BZh9"), "`bzip2 -dc FILE`"),
        (at(0, b"SQLite format 3\0"), "an SQLite database"),
        (b"CREATE TABLE t;\n".to_vec(), "it is text"),
        (flipped(whole.clone(), whole.len() - 1), "first header is truncated or corrupt"),
        (gzip(&at(0x8001, b"CD001")), "gzip, and its content is probably a disk image"),
        (zstd(b""), "zstd, and its content is empty"),
        (gzip(&gzip(&whole)), "compressed again"),
        (archive(&[member(Char, "device", "")]), "it has no file"),
        ([whole.clone(), whole.clone()].concat(), "data follows its end marker"),
        (archive(&[file.clone(), vec![0; 512], file]), "data follows its end marker"),
        ([gzip(&whole), gzip(&whole)].concat(), "data follows its end marker"),
        ([gzip(&whole), at(1, b"more")].concat(), "other data follows"),
        ([zstd(&whole), b"more than a header".to_vec()].concat(), "zstd data is corrupt"),
        (flipped(gzip(&padded), 7), "gzip data is corrupt"),
        (flipped(zstd(&padded), 0), "zstd data is corrupt"),
        (cut(gzip(&padded)), "truncated"),
        (cut(zstd(&padded)), "truncated"),
        (zstd_with_window(&whole, 28), "window exceeds 128 MiB"),
    ];
    for (input, reason) in cases {
        let result = bench.import(input).await;
        assert!(
            matches!(&result, Err(FilesError::Invalid(why)) if why.contains(reason)),
            "{reason}: {result:?}"
        );
    }
    assert_eq!(bench.key.largest().await, Ok(None));
}

#[tokio::test]
async fn an_acl_in_an_archive_leaves_the_group_only_the_rights_of_its_own_entry() {
    let bench = Bench::new().await;
    let acl = |group: &str| {
        pax(&[&format!("SCHILY.acl.access=user::rwx,user:7:r-x,group::{group},mask::r-x,other::---")])
    };
    let file = |name: &str| member(Regular, name, "data");
    let members = [acl("---"), file("closed"), acl("rw-"), file("readable"), file("plain")];
    let save = bench.import(archive(&members)).await.unwrap();
    let dir = bench.download(save.id).await.unwrap();
    let modes = ["closed", "readable", "plain"].map(|name| dir.join(name).metadata().unwrap().mode() & 0o777);
    assert_eq!(modes, [0o700, 0o740, 0o750]);
}
