//! Provides RocksDB with `scripts/rocksdb.sh`. There are two builds, debug and optimised, and this
//! crate's optimisation level selects between them. All Cargo profiles in a checkout share these
//! two builds.

use std::env::var;
use std::process::Command;

const SCRIPT: &str = "../scripts/rocksdb.sh";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-env-changed=ROCKSDB_LIB_DIR");

    let folder = var("ROCKSDB_LIB_DIR").unwrap_or_default();
    // Do not compile RocksDB if users supply their own library. They do so by overriding the
    // default `ROCKSDB_LIB_DIR` from `.cargo/config.toml`.
    if !folder.ends_with("/.tools/librocksdb") {
        return Ok(());
    }

    let kind = if var("OPT_LEVEL")? == "0" { "debug" } else { "optimised" };
    let status = Command::new(SCRIPT).arg(kind).status()?;
    if !status.success() {
        return Err("RocksDB did not compile; `make setup` installs the compilers".into());
    }

    println!("cargo:rerun-if-changed={SCRIPT}");
    println!("cargo:rerun-if-changed=../scripts/download-rocksdb.sh");
    println!("cargo:rerun-if-changed=../Cargo.lock");
    println!("cargo:rustc-link-search=native={folder}/{kind}");
    Ok(())
}
