//! A snapshot's manifest: its name, its log position, and the size and hash of each of its files.
//!
//! It is unrelated to RocksDB's file MANIFEST, which is just one of the files that it lists.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use ring::digest;
use sched_core::tables::codec::{self, Kind};
use serde::{Deserialize, Serialize};

use crate::error::{IoContext, Result, StorageError};
use crate::record::AppliedState;

/// Maximum number of files in a snapshot. No real snapshot reaches it: each RocksDB file takes
/// several megabytes, so no node could store this many.
const FILES_MAX: usize = 100_000;
/// Maximum length of the name of a snapshot or of a file in it.
const NAME_BYTES_MAX: usize = 96;
/// Name of the manifest file in a snapshot's folder.
pub(super) const MANIFEST_FILE: &str = "SNAPSHOT";
/// Size of the chunks in which a file is read to hash it.
const HASH_BUFFER_BYTES: usize = 256 << 10;

/// A file of a snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ManifestFile {
    /// File name without a folder.
    pub name: String,
    /// Size in bytes.
    pub size: u64,
    /// SHA-256 hash of the contents.
    pub sha256: [u8; 32],
}

/// The contents of a snapshot: all that a peer needs to fetch and verify it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Manifest {
    /// The snapshot's name.
    pub id: String,
    /// Log position up to which the snapshot includes all entries.
    pub applied: AppliedState,
    /// Files of the snapshot.
    pub files: Vec<ManifestFile>,
}

impl Manifest {
    /// Returns the manifest encoded for disk and network.
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(Kind::Manifest, self)
    }

    /// Decodes and checks a manifest. The error names no remedy, because only the caller knows
    /// whether the manifest came from a stored snapshot, a peer or a backup.
    ///
    /// # Errors
    /// Fails if the bytes are damaged or contain invalid file names or sizes.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        let manifest: Self =
            codec::decode(Kind::Manifest, bytes).map_err(|error| error.to_string())?;
        manifest.check()?;
        Ok(manifest)
    }

    /// Validates the names and file sizes in the manifest. The check is needed because the names
    /// are used as paths, and the files will take up disk space.
    pub(super) fn check(&self) -> Result<(), String> {
        if !is_plain_name(&self.id) {
            return Err(format!("invalid snapshot name {:?}", self.id));
        }
        let file_count = self.files.len();
        if file_count > FILES_MAX {
            return Err(format!("the snapshot has {file_count} files, maximum is {FILES_MAX}"));
        }

        let mut seen_names = BTreeSet::new();
        let mut total_bytes = 0u64;
        for file in &self.files {
            let name = file.name.as_str();
            let is_reserved = name == MANIFEST_FILE || name == "LOCK";
            if !is_plain_name(name) || is_reserved {
                return Err(format!("invalid snapshot file name {name:?}"));
            }
            if !seen_names.insert(name) {
                return Err(format!("duplicate file {name:?}"));
            }

            total_bytes = total_bytes
                .checked_add(file.size)
                .ok_or("the total size of the files overflows")?;
        }
        Ok(())
    }

    /// Returns the total size of all files.
    pub fn total_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.size).sum()
    }

    /// Returns the manifest entry for the file with this name.
    pub(super) fn file(&self, name: &str) -> Option<&ManifestFile> {
        self.files.iter().find(|file| file.name == name)
    }
}

impl ManifestFile {
    /// Creates the manifest entry for a file on disk, by computing its size and hash.
    pub(super) fn from_file(path: &Path, name: String) -> Result<Self> {
        let (size, sha256) = hash(path)?;
        Ok(Self { name, size, sha256 })
    }

    /// Compares a file on disk with this entry.
    pub(super) fn verify(&self, path: &Path, remedy: &'static str) -> Result<()> {
        let (size, sha256) = hash(path)?;

        let message = if size != self.size {
            format!("size is {size} bytes, expected {}", self.size)
        } else if sha256 != self.sha256 {
            "the hash does not match the snapshot's manifest".to_owned()
        } else {
            return Ok(());
        };
        Err(StorageError::damaged(path, message, remedy))
    }
}

/// Returns whether a name consists of letters, digits, dots, dashes and underscores, and does not
/// begin with a dot. Such a name is a single visible path component on every system.
fn is_plain_name(name: &str) -> bool {
    let is_plain_byte =
        |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
    let has_valid_length = (1..=NAME_BYTES_MAX).contains(&name.len());
    has_valid_length && !name.starts_with('.') && name.bytes().all(is_plain_byte)
}

/// Returns the size and the SHA-256 of a file. It uses `ring`, which is faster than `sha2` on
/// processors without instructions for SHA.
fn hash(path: &Path) -> Result<(u64, [u8; 32])> {
    let mut file = File::open(path).context(path, "open")?;

    let mut hasher = digest::Context::new(&digest::SHA256);
    let mut size = 0;
    let mut buffer = vec![0; HASH_BUFFER_BYTES];
    loop {
        let count = file.read(&mut buffer).context(path, "read")?;
        if count == 0 {
            break;
        }
        hasher.update(&buffer[..count]);
        size += count as u64;
    }

    let mut sha256 = [0; digest::SHA256_OUTPUT_LEN];
    sha256.copy_from_slice(hasher.finish().as_ref());
    Ok((size, sha256))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::LogPosition;

    fn manifest(id: &str, names: &[&str], size: u64) -> Manifest {
        let file = |name: &&str| ManifestFile { name: (*name).to_owned(), size, sha256: [0; 32] };
        Manifest {
            id: id.to_owned(),
            applied: AppliedState::default(),
            files: names.iter().map(file).collect(),
        }
    }

    #[test]
    fn invalid_names_and_sizes_are_refused() {
        assert_eq!(
            manifest("7-1-ab", &["000012.sst", "MANIFEST-000005", "CURRENT"], 1).check(),
            Ok(())
        );

        for bad in [
            "",
            ".",
            "..",
            "a/b",
            "/etc/passwd",
            "..\\x",
            "a\0",
            "SNAPSHOT",
            "LOCK",
            ".hidden",
            &"x".repeat(97),
        ] {
            assert!(manifest("7", &[bad], 1).check().is_err(), "{bad:?}");
        }

        for bad in ["", "..", "a/b", ".x"] {
            assert!(manifest(bad, &["a"], 1).check().is_err(), "{bad:?}");
        }
        assert!(manifest("7", &["a", "a"], 1).check().is_err());
        assert!(manifest("7", &["a", "b"], u64::MAX).check().is_err());
    }

    /// These bytes are in backups. If they differ, add a new version of the manifest instead of
    /// changing this one.
    #[test]
    fn encoding_is_stable() {
        let position = LogPosition { term: 7, node: 0, index: 42 };
        let file = ManifestFile { name: "000012.sst".to_owned(), size: 300, sha256: [9; 32] };
        let manifest = Manifest {
            id: "42-7-ab".to_owned(),
            applied: AppliedState { last: Some(position), membership: vec![1, 2] },
            files: vec![file],
        };
        let golden = "24150734322d372d61620107002a020102010a3030303031322e737374fb2c0109090909090\
                      90909090909090909090909090909090909090909090909090909c09f1366";
        assert_eq!(sched_core::text::hex(&manifest.encode()), golden);
    }

    #[test]
    fn damaged_manifest_fails_to_decode() {
        let whole = manifest("7", &["a"], 1);
        let bytes = whole.encode();
        assert_eq!(Manifest::decode(&bytes).unwrap(), whole);
        for i in 0..bytes.len() {
            let mut bad = bytes.clone();
            bad[i] ^= 1;
            assert!(Manifest::decode(&bad).is_err(), "byte {i}");
            assert!(Manifest::decode(&bytes[..i]).is_err(), "length {i}");
        }
    }

    /// Manifests from peers are refused unless all file names are plain and the sizes add up.
    // Tier: ci.
    #[test]
    fn fuzz_manifest() {
        let seed = |names: &[&str]| {
            let bytes = manifest("7-1-ab", names, 1).encode();
            bytes[2..bytes.len() - 4].to_vec()
        };
        let seeds = [seed(&["000012.sst", "MANIFEST-000005", "CURRENT"]), seed(&[])];

        sched_fuzz::run("manifest", &seeds, &["..", "/", "\0", "SNAPSHOT", "LOCK", "."], |body| {
            // Add a valid checksum, which random mutations would hardly ever produce.
            let mut bytes = [&[Kind::Manifest as u8, 1][..], body].concat();
            bytes.extend_from_slice(&crc32c::crc32c(&bytes).to_le_bytes());

            match Manifest::decode(&bytes) {
                Ok(manifest) => {
                    let plain = |name: &str| {
                        !name.is_empty() && !name.contains(['/', '\0']) && !name.starts_with('.')
                    };
                    assert!(
                        plain(&manifest.id) && manifest.files.iter().all(|file| plain(&file.name))
                    );
                    assert_eq!(Manifest::decode(&manifest.encode()).unwrap(), manifest);
                    format!("read, {} bytes", manifest.total_bytes())
                }
                Err(message) => message,
            }
        });
    }
}
