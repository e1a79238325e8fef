//! Links RocksDB from the machine's cache, which `.cargo/rocksdb.sh` fills.
//!
//! Without the repository's `.cargo/config.toml`, as in `cargo install --git`, this does nothing, and
//! `librocksdb-sys` compiles RocksDB itself.

use std::env;
use std::error::Error;
use std::path::Path;
use std::process::{Command, Stdio};

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    let Some(dir) = env::var_os("ROCKSDB_LIB_DIR") else { return Ok(()) };
    let script = Path::new(&dir).join("rocksdb.sh");
    if !script.exists() {
        return Ok(());
    }
    if env::var("TARGET")? != env::var("HOST")? {
        // The cache has libraries for this machine only.
        return match env::var_os("ROCKSDB_COMPILE") {
            Some(_) => Ok(()),
            None => Err("to build for another platform, set ROCKSDB_COMPILE=1".into()),
        };
    }
    let output = Command::new(&script).arg(env::var("PROFILE")?).stderr(Stdio::inherit()).output()?;
    if !output.status.success() {
        return Err(format!("{} ended with {}", script.display(), output.status).into());
    }
    let library = Path::new(str::from_utf8(&output.stdout)?.trim_end());
    let cache = library.parent().ok_or("rocksdb.sh printed no path")?;
    println!("cargo::rustc-link-search=native={}", cache.display());
    println!("cargo::rerun-if-changed={}", library.display());
    println!("cargo::rerun-if-changed={}", script.with_file_name("cxx").display());
    Ok(())
}
