//! The file CURRENT, which contains the number of the folder that holds the tables.
//!
//! A snapshot replaces all tables at once, and a crash must leave either the old or the new ones.
//! So each set of tables has its own numbered folder. The new folder is completed first, and then
//! CURRENT is rewritten atomically. RocksDB has an unrelated file of the same name inside each
//! numbered folder.

use std::path::{Path, PathBuf};

use crate::error::{REMEDY_REBUILD, Result, StorageError};
use crate::files;

const FILE: &str = "CURRENT";

/// Points to the numbered folder that holds the current tables. Each new folder gets a higher
/// number.
pub(crate) struct CurrentFolderPointer {
    /// The folder that contains CURRENT and the numbered folders.
    state: PathBuf,
    /// The number in CURRENT, or `None` if the file does not exist. Numbers start at 1.
    number: Option<u64>,
}

impl CurrentFolderPointer {
    /// Reads the file CURRENT in the folder `state`. A missing file is not an error.
    pub(crate) fn read(state: &Path) -> Result<Self> {
        let path = state.join(FILE);
        let Some(bytes) = files::read_optional(&path)? else {
            return Ok(Self { state: state.to_owned(), number: None });
        };

        let Some(number) = parse(&bytes) else {
            let text = String::from_utf8_lossy(&bytes);
            let message = format!("expected a number and its checksum, found {text:?}");
            return Err(StorageError::damaged(&path, message, REMEDY_REBUILD));
        };
        Ok(Self { state: state.to_owned(), number: Some(number) })
    }

    /// Returns the number of the folder that holds the current tables. Returns `None` if there are
    /// no tables yet, or if an operator removed them for a rebuild.
    pub(crate) fn number(&self) -> Option<u64> {
        self.number
    }

    /// Returns the current folder. If [`number`](Self::number) is `None`, this is the folder `0`,
    /// which is never created.
    pub(crate) fn folder(&self) -> PathBuf {
        self.state.join(self.number.unwrap_or(0).to_string())
    }

    /// Returns the number and path of the folder in which to create the next set of tables.
    pub(crate) fn next_folder(&self) -> (u64, PathBuf) {
        let number = self.number.unwrap_or(0) + 1;
        (number, self.state.join(number.to_string()))
    }

    /// Makes the folder named `number` the current folder, and syncs this change to disk.
    pub(crate) fn switch_to(&mut self, number: u64) -> Result<()> {
        // Make the new folder's name durable before the file points to it.
        files::sync_dir(&self.state)?;

        let contents = format_contents(number);
        files::replace_file_atomically(&self.state.join(FILE), contents.as_bytes())?;
        self.number = Some(number);
        Ok(())
    }

    /// Removes all numbered folders except the current folder. They hold replaced or incomplete
    /// tables.
    pub(crate) fn remove_other_folders(&self) -> Result<()> {
        let current_name = self.number.map(|number| number.to_string());
        for name in files::list_names(&self.state)? {
            let is_numbered = name.parse::<u64>().is_ok();
            let is_current = current_name.as_ref() == Some(&name);
            if is_numbered && !is_current {
                files::remove_tree(&self.state.join(&name))?;
            }
        }
        Ok(())
    }
}

fn format_contents(number: u64) -> String {
    let number = number.to_string();
    let checksum = crc32c::crc32c(number.as_bytes());
    format!("{number} {checksum:08x}\n")
}

/// Returns the number in the file's contents, or `None` if they are damaged.
fn parse(bytes: &[u8]) -> Option<u64> {
    let text = std::str::from_utf8(bytes).ok()?;
    let (digits, _checksum) = text.split_once(' ')?;
    let number = digits.parse().ok()?;

    // Formatting the number again checks the checksum and every other byte.
    (format_contents(number).as_bytes() == bytes).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_or_missing_byte_is_detected() {
        let whole = format_contents(17).into_bytes();
        assert_eq!(parse(&whole), Some(17));
        for i in 0..whole.len() {
            assert_eq!(parse(&whole[..i]), None, "length {i}");
            for bit in 0..8 {
                let mut bad = whole.clone();
                bad[i] ^= 1 << bit;
                assert_eq!(parse(&bad), None, "byte {i}, bit {bit}");
            }
        }
    }
}
