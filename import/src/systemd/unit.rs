//! Finds the files and drop-ins that apply to a systemd unit, and parses their settings.
//!
//! * A *unit* is a timer or a service, defined by a file such as `backup.timer`. If several folders
//!   have a file of that name, the first in systemd's search path counts. An empty file *masks* the
//!   unit, so that it cannot start.
//! * A *manager* is an instance of systemd. The system has one, and so has each user. Each manager
//!   sees its own set of units.
//! * A *drop-in*, such as `backup.timer.d/late.conf`, adds settings to a unit.
//! * A *link*, such as `timers.target.wants/backup.timer`, enables a unit.
//! * A *template*, such as `backup@.timer`, is the file for *instances* such as
//!   `backup@home.timer`.
//!
//! [`Units`] indexes the files of one manager, and merges those of one unit into a [`Unit`].

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use crate::plan::File;

/// Settings that are ignored without a warning, because they affect neither what runs nor when it
/// runs.
const INERT_SETTINGS: [(&str, &[&str]); 2] = [
    ("Unit", &["Description", "Documentation"]),
    ("Install", &["WantedBy", "RequiredBy", "Also", "DefaultInstance"]),
];

/// Maximum size of a user's unit including its drop-ins, in bytes.
const USER_UNIT_BYTES_MAX: usize = 16 * 1024;

/// The instance of systemd that runs a unit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Manager<'a> {
    /// The system-wide instance of systemd.
    System,
    /// The systemd instance of the named user. The name is `None` for units that apply to every
    /// user.
    User(Option<&'a str>),
}

impl<'a> Manager<'a> {
    /// Derives from a unit file's path which systemd instance runs the unit. This also works if a
    /// machine's files were copied into another folder.
    pub fn of(path: &'a str) -> Option<Self> {
        // Find the unit folder: drop the file name, and a subfolder such as `backup.timer.d`.
        let mut folders: Vec<&str> =
            path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
        folders.pop();
        folders.pop_if(|folder| is_unit_subfolder(folder));

        // Use only the first `.config` or `.local` in the path, and only the first `home`. Later
        // path components cannot be trusted, because users can give their own folders any name.
        let is_in_home = |folder: &&str| matches!(*folder, ".config" | ".local");
        if let Some(home_end) = folders.iter().position(is_in_home) {
            return match folders[..home_end] {
                ["root"] if path.starts_with('/') => Some(Self::User(Some("root"))),
                [ref above @ .., "home", name] if !above.contains(&"home") => {
                    Some(Self::User(Some(name)))
                }
                _ => None,
            };
        }

        match folders[..] {
            [.., "systemd", "system"] => Some(Self::System),
            [.., "etc" | "run" | "lib" | "share" | "xdg", "systemd", "user"] => {
                Some(Self::User(None))
            }
            _ => None,
        }
    }

    /// Returns the instance that runs a unit file, from the operator's flags and the file's path.
    fn of_file(file: &'a File) -> Result<Self, String> {
        if let Some(owner) = file.owner.as_deref() {
            return Ok(Self::User(Some(owner)));
        }

        match Self::of(&file.path) {
            Some(Self::User(_)) if file.is_of_system => Err(format!(
                "--system: {} is the unit of a user, who could name any other",
                file.path
            )),
            Some(manager) => Ok(manager),
            None if file.is_of_system => Ok(Self::System),
            None => Err(format!(
                "{}: its path does not say whose unit it is; give --user NAME, or --system",
                file.path
            )),
        }
    }
}

/// Whether `name` is a subfolder that systemd reads inside a unit folder, such as
/// `backup.service.d` or `timers.target.wants`.
pub fn is_unit_subfolder(name: &str) -> bool {
    matches!(name.rsplit_once('.'), Some((_, "d" | "wants" | "requires" | "upholds")))
}

/// Whether `path` is a link that enables a unit, such as an entry in `timers.target.wants`. Only
/// the name of such a link matters, not its content.
pub fn is_unit_link(path: &str) -> bool {
    let folder = path.rsplit('/').skip(1).find(|name| !matches!(*name, "" | "."));
    folder.is_some_and(|folder| is_unit_subfolder(folder) && !folder.ends_with(".d"))
}

/// Returns a file's rank in systemd's search path. Among files with the same name, the lowest rank
/// takes precedence.
fn search_rank(file: &File) -> u8 {
    let mut folders = file.path.rsplit('/').skip(1);
    match folders.find(|folder| matches!(*folder, ".config" | "etc" | "run" | "share" | "lib")) {
        Some(".config") => 0,
        Some("etc") | None => 1,
        Some("run") => 2,
        // `/usr/local/lib` and `~/.local/share` come before `/usr/lib`.
        _ if file.path.contains("local/") => 3,
        _ => 4,
    }
}

/// The unit files that belong to one systemd instance.
pub(super) struct Units<'a> {
    pub(super) manager: Manager<'a>,
    /// Unit files, keyed by file name. Files with the same name are sorted by systemd's search
    /// order.
    files: BTreeMap<&'a str, Vec<&'a File>>,
    /// Drop-ins and links, keyed by the name of the folder that contains them.
    folders: BTreeMap<&'a str, Vec<&'a File>>,
    /// Links that enable units, keyed by unit name.
    links: BTreeMap<&'a str, &'a File>,
    /// The first file that could not be read. If this is set, no unit is imported, because that
    /// file could override the settings of any unit.
    pub(super) refused: Option<&'a File>,
}

impl<'a> Units<'a> {
    /// Groups files by the systemd instance that they belong to. Files that apply to all users are
    /// added to the group of each named user.
    pub(super) fn by_manager(files: &'a [File]) -> Result<Vec<Self>, String> {
        let mut managed_files: Vec<(Manager<'a>, &'a File)> = Vec::new();
        for file in files {
            managed_files.push((Manager::of_file(file)?, file));
        }
        managed_files.sort_by_key(|(_, file)| (search_rank(file), &file.path));

        // Files for all users, as in `/etc/systemd/user`, normally join the group of each named
        // user. If no file belongs to a named user, they form a group of their own, so that the
        // plan still lists their timers.
        let all_users = Manager::User(None);
        let mut managers: BTreeSet<Manager<'a>> =
            managed_files.iter().map(|(manager, _)| *manager).collect();
        let has_named_user =
            managers.iter().any(|manager| matches!(manager, Manager::User(Some(_))));
        if has_named_user {
            managers.remove(&all_users);
        }

        let mut groups = Vec::new();
        for manager in managers {
            let sees_files_of = |file_manager: Manager<'a>| {
                file_manager == manager || (manager != Manager::System && file_manager == all_users)
            };
            let group_files = managed_files
                .iter()
                .filter(|(file_manager, _)| sees_files_of(*file_manager))
                .map(|(_, file)| *file);
            groups.push(Self::new(manager, group_files));
        }
        Ok(groups)
    }

    /// Indexes the files of one instance, which must be in systemd's search order.
    fn new(manager: Manager<'a>, files: impl Iterator<Item = &'a File>) -> Self {
        let mut units = Self {
            manager,
            files: BTreeMap::new(),
            folders: BTreeMap::new(),
            links: BTreeMap::new(),
            refused: None,
        };

        for file in files {
            if units.refused.is_none() && file.refusal.is_some() {
                units.refused = Some(file);
            }

            let is_link = is_unit_link(&file.path);
            if is_link {
                units.links.insert(file.name(), file);
            }

            let is_drop_in = file.folder().ends_with(".d") && file.name().ends_with(".conf");
            if is_link || is_drop_in {
                units.folders.entry(file.folder()).or_default().push(file);
            } else {
                units.files.entry(file.name()).or_default().push(file);
            }
        }
        units
    }

    /// Returns the names and paths of all timers. A template such as `backup@.timer` is included
    /// only if it has no instance.
    pub(super) fn timers(&self) -> BTreeMap<&'a str, &'a str> {
        let names =
            self.files.keys().chain(self.links.keys()).filter(|name| name.ends_with(".timer"));
        let mut timers: BTreeMap<&'a str, &'a str> = BTreeMap::new();
        for name in names {
            let unit_file = self.find(name).and_then(|files| files.first());
            if let Some(&file) = unit_file.or(self.links.get(name)) {
                timers.insert(*name, file.path.as_str());
            }
        }

        let templates_with_instances: BTreeSet<String> = timers
            .keys()
            .filter(|name| !name.ends_with("@.timer"))
            .filter_map(|name| template_name(name))
            .collect();
        timers.retain(|name, _| !templates_with_instances.contains(*name));
        timers
    }

    /// Whether a link enables the unit. If the input has no links at all, every unit counts as
    /// enabled.
    pub(super) fn is_enabled(&self, name: &str) -> bool {
        self.links.is_empty() || self.links.contains_key(name)
    }

    /// Returns the files for the unit `name`. If the unit has no file, returns the files for its
    /// template.
    fn find(&self, name: &str) -> Option<&Vec<&'a File>> {
        self.files.get(name).or_else(|| self.files.get(template_name(name)?.as_str()))
    }

    /// Reads a unit with its drop-ins.
    pub(super) fn load(&self, name: &str) -> Result<Unit, String> {
        let files = self.find(name).ok_or("is not among the files")?;
        let file = files[0];
        if file.text.is_empty() {
            return Err("is masked there, or a link to a missing file".to_owned());
        }

        let names = drop_in_names(name);
        let drop_ins = self.find_drop_ins(&names);
        let drop_in_bytes: usize = drop_ins.iter().map(|drop_in| drop_in.text.len()).sum();
        let total_bytes = file.text.len() + drop_in_bytes;
        if self.manager != Manager::System && total_bytes > USER_UNIT_BYTES_MAX {
            return Err(format!("has more than {USER_UNIT_BYTES_MAX} bytes with its drop-ins"));
        }

        // Read the first file, and report the other files that could equally apply.
        let mut unit = Unit::read(file);
        for other in files {
            if search_rank(other) == search_rank(file) && other.text != file.text {
                unit.unhandled.push(format!("{}, another file with the same name", other.path));
            }
        }

        for drop_in in drop_ins {
            let settings = Unit::read(drop_in);
            unit.lines.extend(settings.lines);
            unit.unhandled.extend(settings.unhandled);
        }

        // Links that add dependencies are only reported.
        for ending in ["wants", "requires", "upholds"] {
            for link in self.files_in_subfolders(&names, ending) {
                unit.unhandled.push(format!("{}/{}", link.folder(), link.name()));
            }
        }

        self.report_alias_drop_ins(file, &mut unit)?;
        Ok(unit)
    }

    /// Returns the drop-ins for the unit names in `names`, in the order in which they apply.
    ///
    /// If several drop-ins have the same file name, only one applies. Drop-ins for all units
    /// (`service.d`, `timer.d`) have the lowest precedence. Among the rest, the drop-in that comes
    /// first in systemd's search path wins. In a tie, the folder with the more specific name wins.
    fn find_drop_ins(&self, names: &[String]) -> Vec<&'a File> {
        let mut drop_ins: Vec<&'a File> = self.files_in_subfolders(names, "d").collect();
        drop_ins.sort_by_key(|&file| {
            let is_for_all_units = matches!(file.folder(), "service.d" | "timer.d");
            (file.name(), is_for_all_units, search_rank(file))
        });
        drop_ins.dedup_by_key(|file| file.name());
        drop_ins
    }

    /// Returns the files in the folder `NAME.ENDING`, for each of `names`.
    fn files_in_subfolders(
        &self,
        names: &[String],
        ending: &str,
    ) -> impl Iterator<Item = &'a File> {
        names
            .iter()
            .filter_map(move |name| self.folders.get(format!("{name}.{ending}").as_str()))
            .flatten()
            .copied()
    }

    /// Reports the drop-ins of other unit files that have the same content as `file`. Such a file
    /// may be an alias of this unit, and systemd would then apply its drop-ins too.
    ///
    /// # Errors
    /// Fails if one of these drop-ins may set the user.
    fn report_alias_drop_ins(&self, file: &File, unit: &mut Unit) -> Result<(), String> {
        for (name, files) in &self.files {
            let may_be_alias = *name != file.name() && files[0].text == file.text;
            if !may_be_alias {
                continue;
            }

            let Some(drop_ins) = self.folders.get(format!("{name}.d").as_str()) else { continue };
            for drop_in in drop_ins {
                let path = &drop_in.path;
                if drop_in.text.contains("User") {
                    return Err(format!("may get its user from {path}, if that is for an alias"));
                }
                unit.unhandled.push(format!("{path}, if that is for an alias"));
            }
        }
        Ok(())
    }
}

/// Returns the name of a unit's template, such as `backup@.service` for `backup@home.service`.
fn template_name(name: &str) -> Option<String> {
    let (prefix, rest) = name.split_once('@')?;
    let (_, kind) = rest.rsplit_once('.')?;
    Some(format!("{prefix}@.{kind}"))
}

/// Returns the names whose drop-in folders apply to a unit, most specific first. For example:
/// `a-b@c.timer`, `a-b@.timer`, `a-.timer`, `timer`.
fn drop_in_names(name: &str) -> Vec<String> {
    let (stem, kind) = name.rsplit_once('.').unwrap_or((name, ""));
    let (prefix, instance) = stem.split_once('@').unwrap_or((stem, ""));

    let mut names = vec![name.to_owned()];
    if let Some(template) = template_name(name) {
        names.push(template);
    }

    for (dash, _) in prefix.rmatch_indices('-') {
        let prefix = &prefix[..=dash];
        names.push(format!("{prefix}.{kind}"));
        if !instance.is_empty() {
            names.extend([format!("{prefix}@{instance}.{kind}"), format!("{prefix}@.{kind}")]);
        }
    }

    names.push(kind.to_owned());
    names
}

/// A setting in a unit file.
struct Line {
    section: String,
    name: String,
    value: String,
    is_understood: Cell<bool>,
}

/// The settings of a unit. Reading a setting marks it as understood. Settings without this mark are
/// later reported as not imported.
pub(super) struct Unit {
    lines: Vec<Line>,
    /// Lines that are not settings, and files that were not read.
    unhandled: Vec<String>,
}

impl Unit {
    /// Parses a single unit file or drop-in.
    pub(super) fn read(file: &File) -> Self {
        let mut section = String::new();
        let mut lines = Vec::new();
        let mut unhandled = Vec::new();

        for line in join_continued_lines(&file.text).iter().map(|line| line.trim()) {
            if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
                section = name.to_owned();
            } else if let Some((name, value)) = line.split_once('=') {
                let name = name.trim();
                let is_inert = INERT_SETTINGS.iter().any(|(inert_section, names)| {
                    *inert_section == section && names.contains(&name)
                });
                lines.push(Line {
                    section: section.clone(),
                    name: name.to_owned(),
                    value: value.trim().to_owned(),
                    is_understood: Cell::new(is_inert),
                });
            } else if !line.is_empty() {
                unhandled.push(format!("the line {line:?}"));
            }
        }

        Self { lines, unhandled }
    }

    fn lines<'a>(&'a self, section: &str, names: &[&str]) -> Vec<&'a Line> {
        let is_named =
            |line: &&Line| line.section == section && names.contains(&line.name.as_str());
        self.lines.iter().filter(is_named).collect()
    }

    /// Returns the name and value of every line that sets any of `names`, in order. As in systemd,
    /// an empty value clears all earlier entries.
    pub(super) fn entries(&self, section: &str, names: &[&str]) -> Vec<(&str, &str)> {
        let mut entries = Vec::new();
        for line in self.lines(section, names) {
            line.is_understood.set(true);
            match line.value.as_str() {
                "" => entries.clear(),
                value => entries.push((line.name.as_str(), value)),
            }
        }
        entries
    }

    pub(super) fn last_value(&self, section: &str, name: &str) -> Option<&str> {
        self.entries(section, &[name]).pop().map(|(_, value)| value)
    }

    /// Parses the last value of a setting. If `parse` rejects the value, the setting is later
    /// reported as not imported.
    pub(super) fn parse<T>(
        &self,
        section: &str,
        name: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Option<T> {
        let parsed = parse(self.last_value(section, name)?);
        let last_line = self.lines(section, &[name]).pop()?;
        last_line.is_understood.set(parsed.is_some());
        parsed
    }

    /// Reads a boolean setting. It is false if it is missing or invalid.
    pub(super) fn flag(&self, section: &str, name: &str) -> bool {
        self.parse(section, name, parse_flag).unwrap_or(false)
    }

    /// Marks an unsupported boolean setting as handled if it is off. If it is on, it is later
    /// reported as not imported.
    pub(super) fn accept_off(&self, section: &str, name: &str) {
        self.parse(section, name, |text| parse_flag(text).filter(|is_on| !is_on));
    }

    /// Returns all settings, lines and files that the importer did not handle. A setting outside
    /// `[Unit]` and `main_section` is prefixed with its section.
    pub(super) fn unread_lines(&self, main_section: &str) -> Vec<String> {
        let mut unread = Vec::new();
        for Line { section, name, value, is_understood } in &self.lines {
            if is_understood.get() {
                continue;
            }

            if section == "Unit" || section == main_section {
                unread.push(format!("{name}={value}"));
            } else {
                unread.push(format!("[{section}] {name}={value}"));
            }
        }

        unread.extend_from_slice(&self.unhandled);
        unread
    }
}

fn parse_flag(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "yes" | "true" | "on" | "y" | "t" => Some(true),
        "0" | "no" | "false" | "off" | "n" | "f" => Some(false),
        _ => None,
    }
}

/// Returns the lines of a unit file without comments. A line that ends with a backslash is joined
/// with the next line that is not a comment.
fn join_continued_lines(text: &str) -> Vec<String> {
    let mut lines = Vec::new();
    let mut joined_line = String::new();

    // Keep the indentation of continuation lines, because whitespace matters inside quotes.
    for line in text.lines().filter(|line| !line.trim_start().starts_with(['#', ';'])) {
        joined_line.push_str(line);

        // Only an odd number of trailing backslashes continues the line, because each pair is an
        // escaped backslash.
        let backslashes = line.len() - line.trim_end_matches('\\').len();
        if backslashes % 2 == 1 {
            joined_line.pop();
            joined_line.push(' ');
        } else {
            lines.push(std::mem::take(&mut joined_line));
        }
    }

    lines.push(joined_line);
    lines
}

/// Reads a time span, such as `1h 30min`, `1.5h` or `90`, in milliseconds.
pub(super) fn parse_time_span(text: &str) -> Option<u64> {
    let mut rest = text.trim();
    if rest.is_empty() {
        return None;
    }

    let mut total_ms = 0u64;
    while !rest.is_empty() {
        let number_end = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let (number, after_number) = rest.split_at(number_end);
        rest = after_number.trim_start();

        let unit_end = rest.find(|c: char| !c.is_alphabetic()).unwrap_or(rest.len());
        let (unit, after_unit) = rest.split_at(unit_end);
        rest = after_unit.trim_start();

        // The cast saturates if the time span is too large for a `u64`.
        let count = number.parse::<f64>().ok()?;
        let part_ms = (count * time_unit_ms(unit)?).round() as u64;
        total_ms = total_ms.checked_add(part_ms)?;
    }
    Some(total_ms)
}

/// Returns the length of one of systemd's time units, in milliseconds.
fn time_unit_ms(unit: &str) -> Option<f64> {
    match unit {
        "us" | "usec" | "µs" | "μs" => Some(0.001),
        "ms" | "msec" => Some(1.0),
        "" | "s" | "sec" | "second" | "seconds" => Some(1000.0),
        "m" | "min" | "minute" | "minutes" => Some(60_000.0),
        "h" | "hr" | "hour" | "hours" => Some(3_600_000.0),
        "d" | "day" | "days" => Some(86_400_000.0),
        "w" | "week" | "weeks" => Some(604_800_000.0),
        "M" | "month" | "months" => Some(2_629_800_000.0),
        "y" | "year" | "years" => Some(31_557_600_000.0),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The results are those of `systemd-analyze timespan` of systemd 252.
    #[test]
    fn time_span_parsing_matches_systemd() {
        for (text, expected) in [
            ("90", Some(90_000)),
            ("1h30", Some(3_630_000)),
            ("1.5h", Some(5_400_000)),
            (".5s", Some(500)),
            ("1min1.25s", Some(61_250)),
            ("2 weeks", Some(1_209_600_000)),
            ("1M", Some(2_629_800_000)),
            ("1m", Some(60_000)),
            ("5000µs", Some(5)),
            ("1,5h", None),
            ("1mon", None),
            ("1e3", None),
            ("", None),
        ] {
            assert_eq!(parse_time_span(text), expected, "{text}");
        }
    }
}
