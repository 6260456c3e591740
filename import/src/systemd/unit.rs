//! Finds the files and drop-ins that apply to a systemd unit, and parses their settings.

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
        let mut folders: Vec<&str> =
            path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
        folders.pop();
        folders.pop_if(|folder| is_unit_subfolder(folder));
        // Use only the first `.config` or `.local` in the path, and only the first `home`. Later
        // path components cannot be trusted, because users can give their own folders any name.
        let is_in_home = |folder: &&str| matches!(*folder, ".config" | ".local");
        match (folders.iter().position(is_in_home), &folders[..]) {
            (Some(own), _) => match folders[..own] {
                ["root"] if path.starts_with('/') => Some(Self::User(Some("root"))),
                [ref above @ .., "home", name] if !above.contains(&"home") => {
                    Some(Self::User(Some(name)))
                }
                _ => None,
            },
            (None, [.., "systemd", "system"]) => Some(Self::System),
            (None, [.., "etc" | "run" | "lib" | "share" | "xdg", "systemd", "user"]) => {
                Some(Self::User(None))
            }
            (None, _) => None,
        }
    }

    fn of_file(file: &'a File) -> Result<Self, String> {
        match (file.owner.as_deref(), Self::of(&file.path), file.is_of_system) {
            (Some(owner), ..) => Ok(Self::User(Some(owner))),
            (_, Some(Self::User(_)), true) => Err(format!(
                "--system: {} is the unit of a user, who could name any other",
                file.path
            )),
            (_, Some(manager), _) => Ok(manager),
            (_, None, true) => Ok(Self::System),
            (_, None, false) => Err(format!(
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
    /// added to the group of each known user.
    pub(super) fn by_manager(files: &'a [File]) -> Result<Vec<Self>, String> {
        let files = files.iter().map(|file| Ok((Manager::of_file(file)?, file)));
        let mut files = files.collect::<Result<Vec<_>, String>>()?;
        files.sort_by_key(|(_, file)| (search_rank(file), &file.path));
        let mut managers: BTreeSet<Manager<'_>> =
            files.iter().map(|(manager, _)| *manager).collect();
        if matches!(managers.last(), Some(Manager::User(Some(_)))) {
            managers.remove(&Manager::User(None));
        }
        let of_manager = |manager: Manager<'a>| {
            let is_own = |of: Manager<'_>| {
                of == manager || (of == Manager::User(None) && manager != Manager::System)
            };
            Self::new(manager, files.iter().filter(|(of, _)| is_own(*of)).map(|(_, file)| *file))
        };
        Ok(managers.into_iter().map(of_manager).collect())
    }

    fn new(manager: Manager<'a>, files: impl Iterator<Item = &'a File>) -> Self {
        let mut units = Self {
            manager,
            files: BTreeMap::new(),
            folders: BTreeMap::new(),
            links: BTreeMap::new(),
            refused: None,
        };
        for file in files {
            units.refused = units.refused.or(file.refusal.is_some().then_some(file));
            let is_link = is_unit_link(&file.path);
            if is_link {
                units.links.insert(file.name(), file);
            }
            if is_link || (file.folder().ends_with(".d") && file.name().ends_with(".conf")) {
                units.folders.entry(file.folder()).or_default().push(file)
            } else {
                units.files.entry(file.name()).or_default().push(file)
            }
        }
        units
    }

    /// Returns the names and paths of all timers. A template such as `backup@.timer` is included
    /// only if it has no instance.
    pub(super) fn timers(&self) -> BTreeMap<&'a str, &'a str> {
        let names =
            self.files.keys().chain(self.links.keys()).filter(|name| name.ends_with(".timer"));
        let mut timers = BTreeMap::new();
        for name in names {
            let file = self.find(name).and_then(|files| files.first()).or(self.links.get(name));
            timers.extend(file.map(|file| (*name, file.path.as_str())));
        }
        let instances = timers.keys().filter(|name| !name.ends_with("@.timer"));
        let templates: BTreeSet<String> =
            instances.filter_map(|name| template_name(name)).collect();
        timers.retain(|name, _| !templates.contains(*name));
        timers
    }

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
        let in_folders = |ending: &'static str| {
            let files =
                names.iter().map(move |name| self.folders.get(format!("{name}.{ending}").as_str()));
            files.flatten().flatten()
        };
        // If several drop-ins have the same file name, only one applies. Drop-ins for all units
        // (`service.d`, `timer.d`) have the lowest precedence. Among the rest, the drop-in that
        // comes first in systemd's search path wins. In a tie, the folder with the more specific
        // name wins.
        let mut drop_ins: Vec<&&File> = in_folders("d").collect();
        drop_ins.sort_by_key(|file| {
            (file.name(), matches!(file.folder(), "service.d" | "timer.d"), search_rank(file))
        });
        drop_ins.dedup_by_key(|file| file.name());
        let bytes = file.text.len() + drop_ins.iter().map(|file| file.text.len()).sum::<usize>();
        if self.manager != Manager::System && bytes > USER_UNIT_BYTES_MAX {
            return Err(format!("has more than {USER_UNIT_BYTES_MAX} bytes with its drop-ins"));
        }
        let mut unit = Unit::read(file);
        let rivals = files
            .iter()
            .filter(|other| search_rank(other) == search_rank(file) && other.text != file.text);
        unit.others
            .extend(rivals.map(|other| format!("{}, another file with the same name", other.path)));
        for file in drop_ins {
            let drop_in = Unit::read(file);
            unit.lines.extend(drop_in.lines);
            unit.others.extend(drop_in.others);
        }
        let links = in_folders("wants").chain(in_folders("requires")).chain(in_folders("upholds"));
        unit.others.extend(links.map(|link| format!("{}/{}", link.folder(), link.name())));
        // Check the drop-ins of other unit files that have the same content. Such a file may be an
        // alias of this unit, and systemd would then apply its drop-ins too.
        let aliases = self
            .files
            .iter()
            .filter(|(other, files)| **other != file.name() && files[0].text == file.text);
        let of_aliases =
            aliases.filter_map(|(alias, _)| self.folders.get(format!("{alias}.d").as_str()));
        for file in of_aliases.flatten() {
            if file.text.contains("User") {
                return Err(format!(
                    "may get its user from {}, if that is for an alias",
                    file.path
                ));
            }
            unit.others.push(format!("{}, if that is for an alias", file.path));
        }
        Ok(unit)
    }
}

/// Returns the name of a unit's template, such as `backup@.service` for `backup@home.service`.
fn template_name(name: &str) -> Option<String> {
    let (prefix, rest) = name.split_once('@')?;
    Some(format!("{prefix}@.{}", rest.rsplit_once('.')?.1))
}

/// Returns the names whose drop-in folders apply to a unit, most specific first. For example:
/// `a-b@c.timer`, `a-b@.timer`, `a-.timer`, `timer`.
fn drop_in_names(name: &str) -> Vec<String> {
    let (stem, kind) = name.rsplit_once('.').unwrap_or((name, ""));
    let (prefix, instance) = stem.split_once('@').unwrap_or((stem, ""));
    let mut names = vec![name.to_owned()];
    names.extend(template_name(name));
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
    others: Vec<String>,
}

impl Unit {
    pub(super) fn read(file: &File) -> Self {
        let mut section = String::new();
        let mut lines = Vec::new();
        let mut others = Vec::new();
        for line in join_continued_lines(&file.text).iter().map(|line| line.trim()) {
            if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
                section = name.to_owned();
            } else if let Some((name, value)) = line.split_once('=') {
                let name = name.trim();
                let is_inert = INERT_SETTINGS
                    .iter()
                    .any(|(of, names)| *of == section && names.contains(&name));
                lines.push(Line {
                    section: section.clone(),
                    name: name.to_owned(),
                    value: value.trim().to_owned(),
                    is_understood: Cell::new(is_inert),
                });
            } else if !line.is_empty() {
                others.push(format!("the line {line:?}"));
            }
        }
        Self { lines, others }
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
        self.lines(section, &[name]).pop()?.is_understood.set(parsed.is_some());
        parsed
    }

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
        let unread = self.lines.iter().filter(|line| !line.is_understood.get());
        let unread = unread.map(|Line { section, name, value, .. }| {
            if section == "Unit" || section == main_section {
                format!("{name}={value}")
            } else {
                format!("[{section}] {name}={value}")
            }
        });
        unread.chain(self.others.iter().cloned()).collect()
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
    let mut begun = String::new();
    // Keep the indentation of continuation lines, because whitespace matters inside quotes.
    for line in text.lines().filter(|line| !line.trim_start().starts_with(['#', ';'])) {
        let backslashes = line.len() - line.trim_end_matches('\\').len();
        // Only an odd number of trailing backslashes continues the line, because each pair is an
        // escaped backslash.
        match line.strip_suffix('\\').filter(|_| backslashes % 2 == 1) {
            Some(part) => {
                begun.push_str(part);
                begun.push(' ');
            }
            None => lines.push(std::mem::take(&mut begun) + line),
        }
    }
    lines.push(begun);
    lines
}

/// Reads a time span, such as `1h 30min`, `1.5h` or `90`, in milliseconds.
pub(super) fn parse_time_span(text: &str) -> Option<u64> {
    let mut total = 0u64;
    let mut rest = text.trim();
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let (number, after) = rest.split_at(digits);
        let after = after.trim_start();
        let letters = after.find(|c: char| !c.is_alphabetic()).unwrap_or(after.len());
        let (unit, after) = after.split_at(letters);
        let unit_ms = match unit {
            "us" | "usec" | "µs" | "μs" => 0.001,
            "ms" | "msec" => 1.0,
            "" | "s" | "sec" | "second" | "seconds" => 1000.0,
            "m" | "min" | "minute" | "minutes" => 60_000.0,
            "h" | "hr" | "hour" | "hours" => 3_600_000.0,
            "d" | "day" | "days" => 86_400_000.0,
            "w" | "week" | "weeks" => 604_800_000.0,
            "M" | "month" | "months" => 2_629_800_000.0,
            "y" | "year" | "years" => 31_557_600_000.0,
            _ => return None,
        };
        // The cast saturates if the time span is too large for a `u64`.
        let part = (number.parse::<f64>().ok()? * unit_ms).round() as u64;
        total = total.checked_add(part)?;
        rest = after.trim_start();
    }
    (!text.trim().is_empty()).then_some(total)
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
