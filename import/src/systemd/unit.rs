//! Unit files: which ones count, and their settings.

use crate::plan::File;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

/// Settings without an effect on what runs, or when.
const INERT_SETTINGS: [(&str, &[&str]); 3] = [
    ("Unit", &["Description", "Documentation"]),
    ("Install", &["WantedBy", "RequiredBy", "Also", "DefaultInstance"]),
    ("Service", &["SyslogIdentifier"]),
];

/// Largest unit of a user with its drop-ins, in bytes. The cost of its variables grows with the square of its size.
const USER_UNIT_BYTES_MAX: usize = 16 * 1024;

/// The instance of systemd that runs a unit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Manager<'a> {
    /// The system's instance.
    System,
    /// A user's instance. `None` stands for units that apply to every user.
    User(Option<&'a str>),
}

impl<'a> Manager<'a> {
    /// Returns the manager that a unit file belongs to by its path. The path may be in a copy of a machine's files.
    pub fn of(path: &'a str) -> Option<Self> {
        let mut folders: Vec<&str> = path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
        folders.pop();
        folders.pop_if(|folder| is_unit_subfolder(folder));
        // Trust only the outermost `.config` or `.local`, and the outermost `home`: a user can name the folders below them freely.
        let is_in_home = |folder: &&str| matches!(*folder, ".config" | ".local");
        match (folders.iter().position(is_in_home), &folders[..]) {
            (Some(own), _) => match folders[..own] {
                ["root"] if path.starts_with('/') => Some(Self::User(Some("root"))),
                [ref above @ .., "home", name] if !above.contains(&"home") => Some(Self::User(Some(name))),
                _ => None,
            },
            (None, [.., "systemd", "system"]) => Some(Self::System),
            (None, [.., "etc" | "run" | "lib" | "share" | "xdg", "systemd", "user"]) => Some(Self::User(None)),
            (None, _) => None,
        }
    }

    fn of_file(file: &'a File) -> Result<Self, String> {
        match (file.owner.as_deref(), Self::of(&file.path), file.is_of_system) {
            (Some(owner), ..) => Ok(Self::User(Some(owner))),
            (_, Some(Self::User(_)), true) => {
                Err(format!("--system: {} is the unit of a user, who could name any other", file.path))
            }
            (_, Some(manager), _) => Ok(manager),
            (_, None, true) => Ok(Self::System),
            (_, None, false) => {
                Err(format!("{}: its path does not say whose unit it is; give --user NAME, or --system", file.path))
            }
        }
    }
}

/// Whether systemd reads a folder with this name in a folder of units.
pub fn is_unit_subfolder(name: &str) -> bool {
    matches!(name.rsplit_once('.'), Some((_, "d" | "wants" | "requires" | "upholds")))
}

/// Whether a path is that of a link which enables a unit. Only its name counts.
pub fn is_unit_link(path: &str) -> bool {
    let folder = path.rsplit('/').skip(1).find(|name| !matches!(*name, "" | "."));
    folder.is_some_and(|folder| is_unit_subfolder(folder) && !folder.ends_with(".d"))
}

/// Returns the place of a file in systemd's search path. The lowest one wins.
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

/// The files of one manager.
pub(super) struct Units<'a> {
    pub(super) manager: Manager<'a>,
    /// Unit files by their names, in the order of the search path.
    files: BTreeMap<&'a str, Vec<&'a File>>,
    /// Drop-ins and links by the names of their folders.
    folders: BTreeMap<&'a str, Vec<&'a File>>,
    /// Links by the names of the units that they enable.
    links: BTreeMap<&'a str, &'a File>,
    /// A file that could not be read. It may change any of the units.
    pub(super) refused: Option<&'a File>,
}

impl<'a> Units<'a> {
    /// Sorts files by their managers. Those for all users belong to each user that is known.
    pub(super) fn by_manager(files: &'a [File]) -> Result<Vec<Self>, String> {
        let files = files.iter().map(|file| Ok((Manager::of_file(file)?, file)));
        let mut files = files.collect::<Result<Vec<_>, String>>()?;
        files.sort_by_key(|(_, file)| (search_rank(file), &file.path));
        let mut managers: BTreeSet<Manager<'_>> = files.iter().map(|(manager, _)| *manager).collect();
        if matches!(managers.last(), Some(Manager::User(Some(_)))) {
            managers.remove(&Manager::User(None));
        }
        let of_manager = |manager: Manager<'a>| {
            let is_own = |of: Manager<'_>| of == manager || (of == Manager::User(None) && manager != Manager::System);
            Self::new(manager, files.iter().filter(|(of, _)| is_own(*of)).map(|(_, file)| *file))
        };
        Ok(managers.into_iter().map(of_manager).collect())
    }

    fn new(manager: Manager<'a>, files: impl Iterator<Item = &'a File>) -> Self {
        let mut units =
            Self { manager, files: BTreeMap::new(), folders: BTreeMap::new(), links: BTreeMap::new(), refused: None };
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

    /// Returns the names and paths of all timers. A template counts only if it has no instance.
    pub(super) fn timers(&self) -> BTreeMap<&'a str, &'a str> {
        let names = self.files.keys().chain(self.links.keys()).filter(|name| name.ends_with(".timer"));
        let mut timers = BTreeMap::new();
        for name in names {
            let file = self.find(name).and_then(|files| files.first()).or(self.links.get(name));
            timers.extend(file.map(|file| (*name, file.path.as_str())));
        }
        let instances = timers.keys().filter(|name| !name.ends_with("@.timer"));
        let templates: BTreeSet<String> = instances.filter_map(|name| template_name(name)).collect();
        timers.retain(|name, _| !templates.contains(*name));
        timers
    }

    pub(super) fn is_enabled(&self, name: &str) -> bool {
        self.links.is_empty() || self.links.contains_key(name)
    }

    /// Returns the files of a unit, or those of its template.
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
            let files = names.iter().map(move |name| self.folders.get(format!("{name}.{ending}").as_str()));
            files.flatten().flatten()
        };
        // Of drop-ins with the same name, only one applies. Those for all units lose; then the search path decides, then the more specific
        // name.
        let mut drop_ins: Vec<&&File> = in_folders("d").collect();
        drop_ins.sort_by_key(|file| (file.name(), matches!(file.folder(), "service.d" | "timer.d"), search_rank(file)));
        drop_ins.dedup_by_key(|file| file.name());
        let bytes = file.text.len() + drop_ins.iter().map(|file| file.text.len()).sum::<usize>();
        if self.manager != Manager::System && bytes > USER_UNIT_BYTES_MAX {
            return Err(format!("has more than {USER_UNIT_BYTES_MAX} bytes with its drop-ins"));
        }
        let mut unit = Unit::read(file);
        let rivals = files.iter().filter(|other| search_rank(other) == search_rank(file) && other.text != file.text);
        unit.others.extend(rivals.map(|other| format!("{}, another file with the same name", other.path)));
        for file in drop_ins {
            let drop_in = Unit::read(file);
            unit.lines.extend(drop_in.lines);
            unit.others.extend(drop_in.others);
        }
        let links = in_folders("wants").chain(in_folders("requires")).chain(in_folders("upholds"));
        unit.others.extend(links.map(|link| format!("{}/{}", link.folder(), link.name())));
        // A file with the same content may be an alias of the unit, and systemd also applies the drop-ins of aliases.
        let aliases = self.files.iter().filter(|(other, files)| **other != file.name() && files[0].text == file.text);
        let of_aliases = aliases.filter_map(|(alias, _)| self.folders.get(format!("{alias}.d").as_str()));
        for file in of_aliases.flatten() {
            if file.text.contains("User") {
                return Err(format!("may get its user from {}, if that is for an alias", file.path));
            }
            unit.others.push(format!("{}, if that is for an alias", file.path));
        }
        Ok(unit)
    }
}

/// Returns `backup@.service` for `backup@home.service`.
fn template_name(name: &str) -> Option<String> {
    let (prefix, rest) = name.split_once('@')?;
    Some(format!("{prefix}@.{}", rest.rsplit_once('.')?.1))
}

/// Returns the names whose drop-ins count for a unit, the most specific one first: `a-b@c.timer`, `a-b@.timer`, `a-.timer`, `timer`.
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

/// The settings of a unit. Reading one marks it as understood.
pub(super) struct Unit {
    lines: Vec<Line>,
    /// Lines that are not settings, and files that were not read.
    others: Vec<String>,
}

impl Unit {
    pub(super) fn read(file: &File) -> Self {
        let (mut section, mut lines, mut others) = (String::new(), Vec::new(), Vec::new());
        for line in join_continued_lines(&file.text).iter().map(|line| line.trim()) {
            if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
                section = name.to_owned();
            } else if let Some((name, value)) = line.split_once('=') {
                let name = name.trim();
                let is_inert = INERT_SETTINGS.iter().any(|(of, names)| *of == section && names.contains(&name));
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
        let is_named = |line: &&Line| line.section == section && names.contains(&line.name.as_str());
        self.lines.iter().filter(is_named).collect()
    }

    /// Returns the names and values of settings that form one list. An empty value removes those above.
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

    pub(super) fn all_values(&self, section: &str, name: &str) -> Vec<&str> {
        self.entries(section, &[name]).into_iter().map(|(_, value)| value).collect()
    }

    pub(super) fn last_value(&self, section: &str, name: &str) -> Option<&str> {
        self.all_values(section, name).pop()
    }

    /// Returns the last value of a setting, without marking it as understood.
    pub(super) fn peek(&self, section: &str, name: &str) -> Option<&str> {
        self.lines(section, &[name]).pop().map(|line| line.value.as_str())
    }

    /// Returns the last value of a setting. It is understood only if `parse` accepts it.
    pub(super) fn parse<T>(&self, section: &str, name: &str, parse: impl Fn(&str) -> Option<T>) -> Option<T> {
        self.parse_synonyms(section, &[name], parse)
    }

    /// Like [`parse`](Self::parse), for a setting with several names.
    pub(super) fn parse_synonyms<T>(
        &self,
        section: &str,
        names: &[&str],
        parse: impl Fn(&str) -> Option<T>,
    ) -> Option<T> {
        let parsed = parse(self.entries(section, names).pop()?.1);
        self.lines(section, names).pop()?.is_understood.set(parsed.is_some());
        parsed
    }

    pub(super) fn flag(&self, section: &str, name: &str) -> bool {
        self.parse(section, name, parse_flag).unwrap_or(false)
    }

    /// Returns whether a flag is on. A flag that is on is reported as left out.
    pub(super) fn accept_off(&self, section: &str, name: &str) -> bool {
        let is_on = self.flag(section, name);
        self.parse(section, name, |text| parse_flag(text).filter(|is_on| !is_on));
        is_on
    }

    /// Whether a setting has a value. It does not become understood.
    pub(super) fn has(&self, section: &str, name: &str) -> bool {
        self.peek(section, name).is_some_and(|value| !value.is_empty())
    }

    /// Returns all that was not understood. Sections other than `[Unit]` and the main one are named.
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

/// Returns the lines of a unit file without comments. A backslash at the end continues a line after any comments in between.
fn join_continued_lines(text: &str) -> Vec<String> {
    let (mut lines, mut begun) = (Vec::new(), String::new());
    // The indent of a continued line stays. It matters within quotes.
    for line in text.lines().filter(|line| !line.trim_start().starts_with(['#', ';'])) {
        let backslashes = line.len() - line.trim_end_matches('\\').len();
        // An even number of backslashes are escapes, and do not continue the line.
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
        // Spans beyond the range are clamped.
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
