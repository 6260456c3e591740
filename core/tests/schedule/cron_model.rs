//! A slow model of cron: it examines each second or minute, and checks every item of every field
//! against the local time.

use chrono::{DateTime, Datelike, Days, Months, NaiveDate};
use sched_core::schedule::{DstPolicy, Recurrence};

use crate::support::{
    Rng, compile, compile_valid, cron, from_unix_second, occurrences_after, seeds, stride,
    to_unix_second,
};

/// A field's name and range.
struct FieldKind {
    least: i64,
    most: i64,
    /// Chance of a wildcard, in percent.
    open: u64,
    names: &'static [&'static str],
}

const SECOND: FieldKind = FieldKind { least: 0, most: 59, open: 10, names: &[] };
const MINUTE: FieldKind = FieldKind { open: 30, ..SECOND };
const HOUR: FieldKind = FieldKind { most: 23, open: 40, ..SECOND };
const DAY: FieldKind = FieldKind { least: 1, most: 31, open: 40, names: &[] };
const MONTH: FieldKind = FieldKind {
    least: 1,
    most: 12,
    open: 70,
    names: &["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"],
};
const WEEKDAY: FieldKind = FieldKind {
    least: 0,
    most: 7,
    open: 45,
    names: &["Sun", "Mon", "Tue", "Wed", "Thu", "Fri", "Sat"],
};

/// An item in a field's list.
enum Item {
    /// These numbers.
    Numbers(Vec<i64>),
    /// The day this many days before the last one of the month.
    BeforeLast(i64),
    /// The working day nearest to this day, in the same month.
    Nearest(i64),
    /// The working day nearest to the day this many days before the last one, in the same month.
    NearestBeforeLast(i64),
    /// The last occurrence of this weekday in the month.
    LastWeekday(i64),
    /// The nth occurrence of this weekday in the month.
    Nth(i64, i64),
}

/// A field with its model and its text.
struct Field {
    items: Vec<Item>,
    text: String,
}

/// Formats a number, sometimes as a name in random case.
fn format_number_or_name(rng: &mut Rng, kind: &FieldKind, number: i64) -> String {
    // The name of Sunday means 0, not 7.
    let name = match kind.names.get((number - kind.least) as usize) {
        Some(name) if rng.percent(50) => *name,
        _ => return number.to_string(),
    };
    match rng.in_range(0, 2) {
        0 => name.to_owned(),
        1 => name.to_uppercase(),
        _ => name.to_lowercase(),
    }
}

/// Returns a wildcard, a number or a range, each with or without a step.
fn random_plain_item(rng: &mut Rng, kind: &FieldKind) -> (Item, String) {
    // A step that starts at 7 (Sunday) ends there. A wildcard includes Sunday only once, as 0.
    let last = if kind.most == 7 { 6 } else { kind.most };
    let stepped =
        |from: i64, to: i64, step: i64| Item::Numbers((from..=to).step_by(step as usize).collect());
    let from = rng.in_range(kind.least, kind.most);
    let step = rng.in_range(1, kind.most);
    let to = rng.in_range(from, kind.most);
    let first = format_number_or_name(rng, kind, from);
    let second = format_number_or_name(rng, kind, to);
    match rng.in_range(0, 7) {
        0 => (stepped(kind.least, last, step), format!("*/{step}")),
        1 => (stepped(from, from.max(last), step), format!("{first}/{step}")),
        2 => (stepped(from, to, step), format!("{first}-{second}/{step}")),
        3 | 4 => (stepped(from, to, 1), format!("{first}-{second}")),
        // A range over the end of the week.
        5 if kind.most == 7 && from < to => {
            let days = (to..=7).chain(0..=from).collect();
            (Item::Numbers(days), format!("{second}-{first}"))
        }
        _ => (Item::Numbers(vec![from]), first),
    }
}

/// Returns an item that only the day fields support.
fn random_special_item(rng: &mut Rng, kind: &FieldKind) -> (Item, String) {
    let number = rng.in_range(kind.least, kind.most);
    if kind.most == 7 {
        let name = format_number_or_name(rng, kind, number);
        let nth = rng.in_range(1, 5);
        return match rng.in_range(0, 1) {
            0 => (Item::LastWeekday(number), format!("{name}L")),
            _ => (Item::Nth(number, nth), format!("{name}#{nth}")),
        };
    }
    let back = rng.in_range(1, 30);
    match rng.in_range(0, 4) {
        0 => (Item::BeforeLast(0), "L".to_owned()),
        1 => (Item::BeforeLast(back), format!("L-{back}")),
        2 => (Item::NearestBeforeLast(0), "LW".to_owned()),
        3 => (Item::NearestBeforeLast(back), format!("L-{back}W")),
        _ => (Item::Nearest(number), format!("{number}W")),
    }
}

fn random_field(rng: &mut Rng, kind: &FieldKind, specials: u64) -> Field {
    if rng.percent(kind.open) {
        return Field {
            items: vec![Item::Numbers((kind.least..=kind.most).collect())],
            text: (*rng.pick(&["*", "*", "?"])).to_owned(),
        };
    }
    let (items, texts): (Vec<Item>, Vec<String>) = (0..rng.in_range(1, 3))
        .map(|_| {
            if rng.percent(specials) {
                random_special_item(rng, kind)
            } else {
                random_plain_item(rng, kind)
            }
        })
        .unzip();
    Field { items, text: texts.join(",") }
}

fn month_end(date: NaiveDate) -> NaiveDate {
    let first = date.with_day(1).expect("a date");
    first + Months::new(1) - Days::new(1)
}

fn is_workday(date: NaiveDate) -> bool {
    date.weekday().num_days_from_monday() < 5
}

impl Field {
    fn has(&self, number: u32) -> bool {
        self.items.iter().any(
            |item| matches!(item, Item::Numbers(numbers) if numbers.contains(&i64::from(number))),
        )
    }

    fn is_wildcard(&self) -> bool {
        matches!(self.text.as_str(), "*" | "?" | "*/1")
    }

    /// Whether a day-of-month field matches a date.
    fn has_day(&self, date: NaiveDate) -> bool {
        let end = month_end(date);
        let nearest = |wanted: i64| {
            let wanted = date.with_day(u32::try_from(wanted).ok()?)?;
            // Nearest first. A weekend day has only one working day at a distance of one.
            [0, -1, 1, -2, 2]
                .map(|days| wanted + chrono::Duration::days(days))
                .into_iter()
                .find(|near| near.month() == date.month() && is_workday(*near))
        };
        self.has(date.day())
            || self.items.iter().any(|item| match item {
                Item::BeforeLast(days) => (end - date).num_days() == *days,
                Item::Nearest(day) => nearest(*day) == Some(date),
                Item::NearestBeforeLast(days) => nearest(i64::from(end.day()) - days) == Some(date),
                _ => false,
            })
    }

    /// Whether a weekday field matches a date.
    fn has_weekday(&self, date: NaiveDate) -> bool {
        let sunday_is_0 = i64::from(date.weekday().num_days_from_sunday());
        let is = |weekday: &i64| weekday % 7 == sunday_is_0;
        let last = month_end(date).day() - date.day() < 7;
        let nth = i64::from((date.day() - 1) / 7 + 1);
        self.items.iter().any(|item| match item {
            Item::Numbers(numbers) => numbers.iter().any(is),
            Item::LastWeekday(weekday) => is(weekday) && last,
            Item::Nth(weekday, n) => is(weekday) && *n == nth,
            _ => false,
        })
    }
}

/// The six fields, from second to weekday, and whether a day must match both day fields.
struct Model([Field; 6], bool);

impl Model {
    fn random(rng: &mut Rng, seconds: bool) -> Self {
        let mut fields =
            [(SECOND, 0), (MINUTE, 0), (HOUR, 0), (DAY, 40), (MONTH, 0), (WEEKDAY, 35)]
                .map(|(kind, specials)| random_field(rng, &kind, specials));
        if !seconds {
            fields[0] = Field { items: vec![Item::Numbers(vec![0])], text: String::new() };
        }
        Self(fields, rng.percent(20))
    }

    fn text(&self) -> String {
        let mut texts: Vec<&str> = self.0.iter().map(|field| field.text.as_str()).collect();
        let both = format!("+{}", texts[5]);
        if self.1 {
            texts[5] = &both;
        }
        texts.join(" ").trim().to_owned()
    }

    /// Whether a day matches. One day field is enough, unless the other allows all days.
    fn has_date(&self, date: NaiveDate) -> bool {
        let [_, _, _, days, months, weekdays] = &self.0;
        let day = days.has_day(date);
        let weekday = weekdays.has_weekday(date);
        months.has(date.month())
            && if self.1 || days.is_wildcard() || weekdays.is_wildcard() {
                day && weekday
            } else {
                day || weekday
            }
    }

    /// Returns the first instants in `start + 1..=end`, checking every second, or every minute if
    /// the seconds are 0.
    fn first_occurrences(&self, start: i64, end: i64, most: usize) -> Vec<i64> {
        let [seconds, minutes, hours, ..] = &self.0;
        let step = if seconds.text.is_empty() { 60 } else { 1 };
        let mut found = Vec::new();
        for day in start.div_euclid(86_400)..=end.div_euclid(86_400) {
            let midnight = DateTime::from_timestamp(day * 86_400, 0).expect("an instant");
            if !self.has_date(midnight.date_naive()) {
                continue;
            }
            for second in (0..86_400u32).step_by(step) {
                let at = day * 86_400 + i64::from(second);
                let due = hours.has(second / 3600)
                    && minutes.has(second / 60 % 60)
                    && seconds.has(second % 60);
                if due && start < at && at <= end && found.len() < most {
                    found.push(at);
                }
            }
        }
        found
    }
}

/// Returns at most `most` occurrences in `start + 1..=end`.
fn occurrences_in_range(recurrence: &Recurrence, start: i64, end: i64, most: usize) -> Vec<i64> {
    let all = occurrences_after(recurrence, from_unix_second(start), most);
    all.into_iter().map(to_unix_second).filter(|at| *at <= end).collect()
}

fn check(rng: &mut Rng, seconds: bool) {
    let model = Model::random(rng, seconds);
    let expr = model.text();
    let start = rng.in_range(0, 2_000_000_000);
    // A few days of seconds, or half a year of minutes.
    let end = start + if seconds { 4 * 86_400 } else { 180 * 86_400 };
    let expected = model.first_occurrences(start, end, 200);
    match compile(&cron(&expr)) {
        Ok(recurrence) => {
            let found = occurrences_in_range(&recurrence, start, end, 200);
            assert_eq!(found, expected, "{expr} after {}", from_unix_second(start));
        }
        Err(error) => assert!(expected.is_empty(), "{expr}: {error}"),
    }
}

#[test]
fn cron_occurrences_match_the_minute_by_minute_model() {
    for seed in seeds("cron_occurrences_match_the_minute_by_minute_model") {
        let mut rng = Rng(seed);
        (0..400 / stride()).for_each(|_| check(&mut rng, false));
    }
}

// Tier: ci.
#[test]
fn cron_occurrences_match_the_second_by_second_model() {
    for seed in seeds("cron_occurrences_match_the_second_by_second_model") {
        let mut rng = Rng(seed);
        (0..300 / stride()).for_each(|_| check(&mut rng, true));
    }
}

/// Returns the first occurrences in 2026 for a task with this name.
fn occurrences_in_2026(expr: &str, key: &str) -> Vec<i64> {
    let zones = crate::support::BundledZones::new();
    let recurrence = Recurrence::compile(&cron(expr), key, &zones)
        .unwrap_or_else(|error| panic!("{expr}: {error}"));
    occurrences_in_range(&recurrence, 1_767_225_599, 1_798_761_600, 40)
}

/// `H` stands for one number in its range: the expression behaves as if it contained that number.
#[test]
fn hash_field_equals_one_fixed_number_in_its_range() {
    // The expression around the field, and the range of `H`.
    let fields = [
        ("@ 0 12 1 * *", 0..=59),
        ("@ 12 1 * *", 0..=59),
        ("7 @ * * *", 0..=23),
        ("7 5 @ * *", 1..=28),
        ("7 5 1 @ *", 1..=12),
        ("7 5 * * @", 0..=6),
    ];
    for seed in seeds("hash_field_equals_one_fixed_number_in_its_range") {
        let mut rng = Rng(seed);
        for (around, numbers) in &fields {
            for _ in 0..10 {
                let key = format!("task {}", rng.next());
                let least = *numbers.start();
                let most = *numbers.end();
                let from = rng.in_range(least, most);
                let to = rng.in_range(from, most);
                let step = rng.in_range(1, most - least);
                let stepped = |first: i64, last: i64| format!("{first}-{last}/{step}");
                let one = |first: i64, _: i64| first.to_string();
                type Form<'a> = (String, i64, i64, i64, &'a dyn Fn(i64, i64) -> String);
                let forms: [Form<'_>; 4] = [
                    ("H".to_owned(), least, most, most, &one),
                    (format!("H({from}-{to})"), from, to, to, &one),
                    (format!("H/{step}"), least, most.min(least + step - 1), most, &stepped),
                    (format!("H({from}-{to})/{step}"), from, to.min(from + step - 1), to, &stepped),
                ];
                for (form, first, last, end, write) in forms {
                    let expr = around.replace('@', &form);
                    let ours = occurrences_in_2026(&expr, &key);
                    assert_eq!(ours, occurrences_in_2026(&expr, &key), "{expr} is stable");
                    let same = (first..=last).filter(|n| {
                        occurrences_in_2026(&around.replace('@', &write(*n, end)), "") == ours
                    });
                    assert!(same.count() >= 1, "{expr} for {key:?} is none of {first} to {last}");
                }
            }
        }
    }
}

#[test]
fn cron_aliases_equal_their_expanded_fields() {
    for (word, fields) in [
        ("@yearly", "0 0 1 JAN *"),
        ("@annually", "0 0 0 1 1 ?"),
        ("@monthly", "0 0 1 * ?"),
        ("@weekly", "0 0 * * SUN"),
        ("@daily", "0 0 0 * * *"),
        ("@midnight", "0 0 * * *"),
        ("@hourly", "0 */1 * * *"),
    ] {
        for zone in ["UTC", "America/Havana"] {
            let both = [word, fields].map(|expr| {
                let compiled =
                    compile_valid(&crate::support::cron_in(expr, zone, DstPolicy::Shift));
                occurrences_in_range(&compiled, 1_700_000_000, i64::MAX, 300)
            });
            assert_eq!(both[0], both[1], "{word} {zone}");
        }
    }
}

/// `@every` counts absolute time from the epoch, in every zone.
#[test]
fn every_alias_occurs_at_multiples_of_its_duration() {
    for seed in seeds("every_alias_occurs_at_multiples_of_its_duration") {
        let mut rng = Rng(seed);
        for _ in 0..2000 {
            let hours = rng.in_range(0, 99);
            let minutes = rng.in_range(0, 59);
            let seconds = rng.in_range(1, 59);
            let length = hours * 3600 + minutes * 60 + seconds;
            let zone = *rng.pick(&["UTC", "Europe/Zurich", "Australia/Lord_Howe"]);
            let expr = format!("@every {hours}h{minutes}m{seconds}s");
            let recurrence = compile_valid(&crate::support::cron_in(&expr, zone, DstPolicy::Skip));
            let start = rng.in_range(0, 4_000_000_000);
            let first = (start / length + 1) * length;
            let expected: Vec<i64> = (0..5).map(|n| first + n * length).collect();
            assert_eq!(
                occurrences_in_range(&recurrence, start, i64::MAX, 5),
                expected,
                "{expr} after {start}"
            );
        }
    }
}
