//! The `memory` setting, which limits the size of a node's caches and write buffers.

use std::fs;
use std::path::Path;

use sched_storage::StorageOptions;
use serde::Serializer;

use super::{ConfigError, MIB, invalid_setting};

/// By default, the `memory` setting is an eighth of the available memory. This leaves room for
/// other nodes on the machine, and for the processes that runs start.
const DEFAULT_SHARE_DIVISOR: u64 = 8;
/// Upper bound for the `memory` setting, in MiB. It is more than any node can use.
const MIB_MAX: u64 = 1 << 20;

/// Parses the `memory` setting or computes its default. Returns bytes, rounded down to whole MiB.
///
/// # Errors
/// Fails if the value is not a size, or is too small or too large.
pub(super) fn resolve_memory_bytes(value: Option<String>) -> Result<u64, ConfigError> {
    let Some(value) = value.filter(|value| !value.is_empty()) else {
        return Ok(default_memory_bytes());
    };

    let bytes = sched_document::parse_size(&value).map_err(|_| {
        invalid_setting("memory", &value, "is not a size; expected for example 512M or 2G")
    })?;

    let bytes_min = StorageOptions::MEMORY_BYTES_MIN;
    if !(bytes_min..=MIB_MAX * MIB).contains(&bytes) {
        let message = format!("must be from {}M to {MIB_MAX}M", bytes_min / MIB);
        return Err(invalid_setting("memory", &value, message));
    }
    Ok(round_down_to_mib(bytes))
}

/// Returns a share of the available memory, between the storage's minimum and its default.
fn default_memory_bytes() -> u64 {
    let bytes_min = StorageOptions::MEMORY_BYTES_MIN;
    let bytes_max = StorageOptions::MEMORY_BYTES_DEFAULT;
    let share = available_memory().map_or(bytes_max, |bytes| bytes / DEFAULT_SHARE_DIVISOR);
    round_down_to_mib(share.clamp(bytes_min, bytes_max))
}

fn round_down_to_mib(bytes: u64) -> u64 {
    bytes / MIB * MIB
}

/// Serializes a size in the syntax that settings use, for example `512M`.
pub(super) fn format_memory_size<S: Serializer>(bytes: &u64, to: S) -> Result<S::Ok, S::Error> {
    to.collect_str(&format_args!("{}M", bytes / MIB))
}

/// Returns the memory of this machine, or the limit of its container if that is lower.
fn available_memory() -> Option<u64> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = total.trim().trim_end_matches("kB").trim_end().parse().ok()?;

    let memberships = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limit = cgroup_memory_limit(&memberships, Path::new("/sys/fs/cgroup"));
    Some(limit.unwrap_or(u64::MAX).min(kib << 10))
}

/// Returns the lowest memory limit among the cgroups (v1 or v2) that contain this process.
/// `memberships` is the text of `/proc/self/cgroup`, and `mounted` is the mount point of the cgroup
/// file system.
fn cgroup_memory_limit(memberships: &str, mounted: &Path) -> Option<u64> {
    memberships.lines().filter_map(|line| hierarchy_memory_limit(line, mounted)).min()
}

/// Returns the lowest memory limit in the cgroup hierarchy of one line of `/proc/self/cgroup`. A
/// line has the form `ID:CONTROLLERS:PATH`, and its list of controllers is empty for cgroup v2.
fn hierarchy_memory_limit(line: &str, mounted: &Path) -> Option<u64> {
    let (_, rest) = line.split_once(':')?;
    let (controllers, path) = rest.split_once(':')?;

    let (root, limit_file) = if controllers.is_empty() {
        (mounted.to_owned(), "memory.max")
    } else if controllers.split(',').any(|name| name == "memory") {
        (mounted.join("memory"), "memory.limit_in_bytes")
    } else {
        return None;
    };

    // Check every ancestor, because a cgroup's limit also applies to its descendants. Inside a
    // container, the path may refer to the host's hierarchy, in which case only the root folder
    // exists.
    let path = Path::new(path.trim_start_matches('/'));
    let read_limit = |folder: &Path| -> Option<u64> {
        let text = fs::read_to_string(root.join(folder).join(limit_file)).ok()?;
        text.trim().parse().ok()
    };
    path.ancestors().filter_map(read_limit).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_memory_is_a_bounded_share_of_available_memory() {
        let bytes = resolve_memory_bytes(None).unwrap();
        assert!(
            (StorageOptions::MEMORY_BYTES_MIN..=StorageOptions::MEMORY_BYTES_DEFAULT)
                .contains(&bytes)
        );
        assert_eq!(
            resolve_memory_bytes(Some(String::new())).unwrap(),
            bytes,
            "a variable can be set but empty"
        );
        assert_eq!(resolve_memory_bytes(Some("1G".into())).unwrap(), 1 << 30);
    }

    #[test]
    fn the_lowest_limit_of_all_cgroups_counts() {
        let mounted = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str| {
            let file = mounted.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        };
        let limit = |memberships| cgroup_memory_limit(memberships, mounted.path());
        assert_eq!(limit("0::/box/node\n"), None);

        write("box/memory.max", "700\n");
        write("box/node/memory.max", "max\n");
        assert_eq!(limit("0::/box/node\n"), Some(700));
        assert_eq!(limit("0::/\n"), None);

        write("memory/memory.limit_in_bytes", "500\n");
        assert_eq!(
            limit("4:cpu,memory:/docker/1234\n0::/\n"),
            Some(500),
            "the path is that of the host"
        );
        assert_eq!(limit("4:cpu:/docker/1234\n"), None);
    }
}
