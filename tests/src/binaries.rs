//! The binaries under test. By default, those built by `cargo build --workspace --bins` in the
//! folder of the running program.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result, bail, ensure};

/// Environment variable with another folder for the programs under test (`schednode`,
/// `schedworker`, `schedcli`, and `sched-supervise-8`, which `schednode` finds beside itself).
/// Their age is not checked there.
pub const FOLDER_VARIABLE: &str = "SCHED_TEST_BINARIES";

/// Returns the repository's top folder.
pub fn repository() -> PathBuf {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    tests.parent().unwrap_or(tests).to_path_buf()
}

/// Returns the folder of the binaries under test, `target/debug` by default.
///
/// # Errors
/// The running program has no path, or is not in a folder made by cargo.
pub fn folder() -> Result<PathBuf> {
    if let Some(folder) = std::env::var_os(FOLDER_VARIABLE) {
        return Ok(folder.into());
    }
    let program = std::env::current_exe().context("the path of the running program")?;
    let folder = program.parent().context("the running program has no folder")?;

    // Tests are in `build/PACKAGE/HASH/out`; load generators are beside the binaries.
    let levels_below = if folder.ends_with("out") { 4 } else { 0 };
    let folder =
        folder.ancestors().nth(levels_below).context("cargo has not built this program")?;
    Ok(folder.to_owned())
}

/// Returns the folder for the data of test clusters. It is on the disk of the build, because `/tmp`
/// may be in memory, where syncs cost nothing. Nodes of root run commands as other users, so a
/// build in a closed folder, such as root's home, has it in `/var/cache`.
///
/// # Errors
/// As [`folder`], or the folder cannot be created.
pub fn scratch_folder() -> Result<PathBuf> {
    let mut scratch = folder()?.join("clusters");
    let is_closed = |folder: &Path| folder.metadata().is_ok_and(|of| of.mode() & 0o001 == 0);
    if rustix::process::geteuid().is_root() && scratch.ancestors().any(is_closed) {
        scratch = "/var/cache/sched-tests".into();
    }
    std::fs::create_dir_all(&scratch).with_context(|| format!("making {}", scratch.display()))?;
    Ok(scratch)
}

/// Returns the path of a program of the workspace.
///
/// # Errors
/// The program is missing, or older than one of its sources, in which case the test would prove
/// nothing.
pub fn path(name: &str) -> Result<PathBuf> {
    let path = folder()?.join(name);
    let advice = "run `make build` first, or for an optimised one `cargo build --profile prove \
                  --workspace --bins`";
    let built = std::fs::metadata(&path).and_then(|meta| meta.modified());
    let built = built.with_context(|| format!("{} is missing: {advice}", path.display()))?;
    if std::env::var_os(FOLDER_VARIABLE).is_none()
        && let Some(newer) = newer_source(&path, built)?
    {
        bail!("{} is older than its source {newer}: {advice}", path.display());
    }
    Ok(path)
}

/// Returns a source that is newer than the binary. Cargo lists the sources of each binary in a make
/// rule beside it.
fn newer_source(binary: &Path, built: SystemTime) -> Result<Option<String>> {
    let list = binary.with_extension("d");
    let rule = match std::fs::read_to_string(&list) {
        Ok(rule) => rule,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(e).with_context(|| format!("reading {}", list.display())),
    };
    let (_, sources) =
        rule.split_once(": ").with_context(|| format!("{} is not a make rule", list.display()))?;
    ensure!(!sources.contains("\\ "), "{}: paths with spaces are not supported", list.display());
    let newer = sources.split_whitespace().find(|source| {
        // A missing source was renamed or deleted, so the binary is stale too.
        std::fs::metadata(source)
            .and_then(|meta| meta.modified())
            .map_or(true, |changed| changed > built)
    });
    Ok(newer.map(str::to_owned))
}
