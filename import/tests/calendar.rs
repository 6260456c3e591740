//! iCalendar files: the closed times that they lead to, and what is left out or refused.

use std::path::Path;

use sched_core::Timestamp;
use sched_core::schedule::{ClosedTimes, Interval};
use sched_import::calendar::{self, EventEffect, Events, Options, RECURRENCE_STEPS_MAX};
use zones::BundledZones;

mod zones;

const DATA_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/calendar");

fn timestamp(text: &str) -> Timestamp {
    text.parse().unwrap_or_else(|error| panic!("{text}: {error}"))
}

fn default_options() -> Options<'static> {
    Options {
        zones: &BundledZones,
        zone: Some("Europe/Zurich"),
        from: timestamp("2026-06-01T00:00:00Z"),
        until: timestamp("2028-12-31T00:00:00Z"),
        only: &[],
        except: &[],
        steps: RECURRENCE_STEPS_MAX,
    }
}

/// Reads a file with the given changes of the usual options.
fn read_with(bytes: &[u8], change: impl FnOnce(&mut Options<'_>)) -> Result<Events, String> {
    let mut options = default_options();
    change(&mut options);
    calendar::read(bytes, &options)
}

fn read(text: &str) -> Result<Events, String> {
    read_with(text.as_bytes(), |_| {})
}

/// Returns the closed times as instants, without seconds that are zero.
fn closed_times(events: &Events) -> Vec<String> {
    closed_times_with(events, EventEffect::Close, &[])
}

fn closed_times_with(events: &Events, effect: EventEffect, open: &[Interval]) -> Vec<String> {
    closed_intervals(events, effect, open)
        .iter()
        .map(|interval| format!("{}/{}", interval.from, interval.to).replace(":00.000Z", "Z"))
        .collect()
}

fn closed_intervals(events: &Events, effect: EventEffect, open: &[Interval]) -> Vec<Interval> {
    let spec = events.to_calendar(effect, open, &BundledZones).expect("a calendar");
    sched_core::task::validate::validate_calendar(&spec).expect("accepted by the cluster");
    let closed = ClosedTimes::compile(&spec, &BundledZones).expect("a known zone");
    let mut found = Vec::new();
    let mut after = Timestamp::MIN;
    while let Some(from) = closed.next_closed_start(after) {
        found.extend(closed.closed_interval_at(from));
        after = from;
    }
    found
}

/// Returns a calendar with one event of these lines.
fn single_event_calendar(lines: &str) -> String {
    format!("BEGIN:VCALENDAR\nBEGIN:VEVENT\n{lines}\nEND:VEVENT\nEND:VCALENDAR\n")
}

fn closed_times_for_event(lines: &str) -> Vec<String> {
    let events =
        read(&single_event_calendar(lines)).unwrap_or_else(|problem| panic!("{lines}: {problem}"));
    assert!(events.left_out.is_empty(), "{lines}: {:?}", events.left_out);
    closed_times(&events)
}

/// Each file stands for something that many real files contain.
const FIXTURE_CASES: &[(&str, &[&str])] = &[
    ("date_without_type", &["2027-05-05T22:00Z/2027-05-06T22:00Z"]),
    ("end_is_the_start", &["2027-10-31T23:00Z/2027-11-01T23:00Z"]),
    (
        "exdate_is_a_date",
        &["2027-01-05T01:00Z/2027-01-05T03:00Z", "2027-01-07T01:00Z/2027-01-07T03:00Z"],
    ),
    (
        "instance_cancelled",
        &["2027-02-28T23:00Z/2027-03-01T23:00Z", "2027-04-30T22:00Z/2027-05-01T22:00Z"],
    ),
    (
        "instance_moved",
        &[
            "2027-06-01T20:00Z/2027-06-02T00:00Z",
            "2027-06-09T18:00Z/2027-06-09T19:00Z",
            "2027-06-15T20:00Z/2027-06-16T00:00Z",
        ],
    ),
    ("latin_1", &["2027-04-30T22:00Z/2027-05-01T22:00Z"]),
    ("no_end", &["2027-05-26T22:00Z/2027-05-27T22:00Z"]),
    ("no_events", &[]),
    (
        "rdate_before_start",
        &[
            "2027-03-30T22:00Z/2027-03-31T22:00Z",
            "2027-06-29T22:00Z/2027-06-30T22:00Z",
            "2027-09-29T22:00Z/2027-09-30T22:00Z",
            "2027-10-30T22:00Z/2027-10-31T23:00Z",
        ],
    ),
    ("tasks_beside_events", &["2027-12-03T23:00Z/2027-12-04T23:00Z"]),
    ("unknown_properties", &["2027-09-12T22:00Z/2027-09-14T22:00Z"]),
    ("until_before_start", &["2027-05-16T22:00Z/2027-05-17T22:00Z"]),
    ("windows_zone", &["2027-07-01T09:00Z/2027-07-01T21:00Z"]),
    (
        "zone_defined_in_the_file",
        &["2027-03-14T02:30Z/2027-03-14T03:00Z", "2027-03-28T01:30Z/2027-03-28T02:00Z"],
    ),
    ("zone_with_prefix", &["2027-01-31T22:00Z/2027-02-01T06:00Z"]),
];

fn read_fixture(name: &str) -> Vec<u8> {
    let path = Path::new(DATA_DIR).join(name).with_extension("ics");
    std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

#[test]
fn fixture_files_give_the_expected_closed_times() {
    for (name, expected) in FIXTURE_CASES {
        let events = read_with(&read_fixture(name), |_| {})
            .unwrap_or_else(|problem| panic!("{name}: {problem}"));
        assert_eq!(closed_times(&events), *expected, "{name}");
        // An event without an end is a moment.
        assert_eq!(events.left_out.len(), usize::from(*name == "no_end"), "{name}");
    }
}

#[test]
fn periods_of_an_event_are_closed() {
    let periods = "RDATE;VALUE=PERIOD:20270105T100000Z/20270105T120000Z,20270106T100000Z/PT30M,\
                   20270107T100000Z/PT1H\n\
                   RDATE;VALUE=PERIOD;TZID=Asia/Tokyo:20270108T100000/20270108T110000";
    assert_eq!(
        closed_times_for_event(&format!(
            "DTSTART:20270104T090000Z\nDURATION:PT1H\nEXDATE:20270107T100000Z\n{periods}"
        )),
        [
            "2027-01-04T09:00Z/2027-01-04T10:00Z",
            "2027-01-05T10:00Z/2027-01-05T12:00Z",
            "2027-01-06T10:00Z/2027-01-06T10:30Z",
            "2027-01-08T01:00Z/2027-01-08T02:00Z",
        ]
    );
    assert_eq!(
        closed_times_for_event("DTSTART:20270104\nRDATE;VALUE=PERIOD:20270106T100000/PT1H"),
        ["2027-01-03T23:00Z/2027-01-04T23:00Z", "2027-01-06T09:00Z/2027-01-06T10:00Z"]
    );
}

#[test]
fn this_and_future_moves_or_cancels_the_rest_of_a_series() {
    let events = [
        "DTSTART;TZID=Europe/Zurich:20270309T090000\n\
         DURATION:PT1H\n\
         RRULE:FREQ=WEEKLY\n\
         EXDATE:20270323T080000Z",
        "RECURRENCE-ID;RANGE=THISANDFUTURE:20270316T080000Z\n\
         DTSTART:20270317T130000Z\n\
         DTEND:20270317T150000Z",
        "RECURRENCE-ID:20270406T070000Z\nDTSTART:20270409T070000Z\nDURATION:PT1H",
        "RECURRENCE-ID;RANGE=THISANDFUTURE:20270420T070000Z\nSTATUS:CANCELLED",
    ];

    let events = events.map(|lines| format!("UID:a\n{lines}"));
    assert_eq!(
        closed_times_for_event(&events.join("\nEND:VEVENT\nBEGIN:VEVENT\n")),
        [
            "2027-03-09T08:00Z/2027-03-09T09:00Z",
            "2027-03-17T13:00Z/2027-03-17T15:00Z",
            // The clock has changed.
            "2027-03-31T12:00Z/2027-03-31T14:00Z",
            "2027-04-09T07:00Z/2027-04-09T08:00Z",
            "2027-04-14T12:00Z/2027-04-14T14:00Z",
        ]
    );
}

#[test]
fn a_file_can_name_the_zone_of_its_days() {
    let days = read_fixture("zone_of_the_file");
    let own = read_with(&days, |options| options.zone = None).expect("reads");
    assert_eq!((own.zone.as_str(), own.assumes_utc), ("Asia/Tokyo", false));
    assert_eq!(closed_times(&own), ["2027-01-10T15:00Z/2027-01-11T15:00Z"]);

    let given = read_with(&days, |_| {}).expect("reads");
    assert_eq!(closed_times(&given), ["2027-01-10T23:00Z/2027-01-11T23:00Z"]);

    // The only zone that a file defines is that of its days too.
    let day = "BEGIN:VEVENT\nDTSTART:20270111\nEND:VEVENT\nEND:VCALENDAR\n";
    for (zone, expected) in [
        ("BEGIN:VTIMEZONE\nTZID:W. Europe Standard Time\nEND:VTIMEZONE\n", "Europe/Berlin"),
        ("BEGIN:VTIMEZONE\nTZID:Plant 7\nEND:VTIMEZONE\n", "UTC"),
        ("", "UTC"),
    ] {
        let text = format!("BEGIN:VCALENDAR\n{zone}{day}");
        let events = read_with(text.as_bytes(), |options| options.zone = None).expect("reads");
        assert_eq!((events.zone.as_str(), events.assumes_utc), (expected, expected == "UTC"));
    }
}

#[test]
fn old_series_is_expanded_only_from_the_range_start() {
    let events = read_with(&read_fixture("old_series"), |_| {}).expect("reads");
    let closed = closed_times(&events);
    // From June 2026 to the end of 2028.
    assert_eq!(closed.len(), 944);
    assert_eq!(closed[0], "2026-06-01T01:00Z/2026-06-01T02:00Z");
    // What is over is not worth a word, even if it cannot be read.
    let old = read(&single_event_calendar("DTSTART:20110101T030000Z")).expect("reads");
    assert!(old.left_out.is_empty(), "{:?}", old.left_out);
    let counted = "DTSTART:20110101T030000Z\nDURATION:PT1H\nRRULE:FREQ=YEARLY;COUNT=17";
    assert_eq!(closed_times_for_event(counted), ["2027-01-01T03:00Z/2027-01-01T04:00Z"]);
}

#[test]
fn whole_days_are_stored_as_days() {
    for (lines, expected) in [
        ("DTSTART;VALUE=DATE:20270101", 1),
        ("DTSTART;VALUE=DATE:20271224\nDTEND;VALUE=DATE:20271227", 3),
        ("DTSTART;VALUE=DATE:20270301\nDURATION:P2D", 2),
        ("DTSTART;VALUE=DATE:20270301\nDURATION:P1W", 7),
        ("DTSTART;VALUE=DATE:20270301\nDURATION:PT24H", 1),
        ("DTSTART;VALUE=DATE:20260801\nRRULE:FREQ=YEARLY", 3),
        (
            "DTSTART;VALUE=DATE:20270101\n\
             RRULE:FREQ=DAILY;UNTIL=20270104\n\
             EXDATE;VALUE=DATE:20270102,20270103",
            2,
        ),
        // Times of a series of days are those days, whatever their zone is.
        (
            "DTSTART;VALUE=DATE:20270101\n\
             RRULE:FREQ=DAILY;UNTIL=20270104T230000Z\n\
             EXDATE:20270102T000000Z",
            3,
        ),
        // A number of both ends, and none.
        ("DTSTART:20270101\nRRULE:FREQ=DAILY;COUNT=9;UNTIL=20270103", 3),
        ("DTSTART:20281229\nRRULE:FREQ=DAILY;COUNT=-1", 3),
        // The first time counts, whether the rule has it or not.
        ("DTSTART:20270102\nRRULE:FREQ=MONTHLY;BYMONTHDAY=1;COUNT=1", 2),
        ("DTSTART:20270102\nSTATUS:CANCELLED", 0),
        // A row of days that is too long is one interval.
        ("DTSTART:20270102\nDTEND:99991231", 0),
        ("DTSTART:20200101\nRRULE:FREQ=DAILY", 0),
    ] {
        let events = read(&single_event_calendar(lines))
            .unwrap_or_else(|problem| panic!("{lines}: {problem}"));
        let spec = events
            .to_calendar(EventEffect::Close, &[], &BundledZones)
            .unwrap_or_else(|problem| panic!("{lines}: {problem}"));
        assert_eq!(spec.days.len(), expected, "{lines}");
    }
}

#[test]
fn event_times_use_the_zone_of_the_event() {
    for (lines, expected) in [
        (
            "DTSTART:20270101T090000Z\nDTEND:20270101T100000Z",
            &["2027-01-01T09:00Z/2027-01-01T10:00Z"][..],
        ),
        // Without a zone, in that of the calendar.
        (
            "DTSTART:20270101T090000\nDTEND:20270101T100000",
            &["2027-01-01T08:00Z/2027-01-01T09:00Z"],
        ),
        (
            "DTSTART;TZID=\"Europe/London\":20270701T090000\nDTEND:20270701T090000Z",
            &["2027-07-01T08:00Z/2027-07-01T09:00Z"],
        ),
        // The name has a colon, and no quotes.
        (
            "DTSTART;TZID=x://vendor/Asia/Tokyo:20270701T090000\nDURATION:PT1H30M",
            &["2027-07-01T00:00Z/2027-07-01T01:30Z"],
        ),
        // A day of the local clock, in the night in which it changes.
        ("DTSTART:20270327T120000\nDURATION:P1D", &["2027-03-27T11:00Z/2027-03-28T10:00Z"]),
        // 24 hours in the same night.
        ("DTSTART:20270327T120000\nDURATION:PT24H", &["2027-03-27T11:00Z/2027-03-28T11:00Z"]),
        // A night ends at the same local time each week.
        (
            "DTSTART:20270327T220000\nDTEND:20270328T060000\nRRULE:FREQ=WEEKLY;COUNT=2",
            &["2027-03-27T21:00Z/2027-03-28T04:00Z", "2027-04-03T20:00Z/2027-04-04T04:00Z"],
        ),
        // Exceptions without a zone are by the clock of the event.
        (
            "DTSTART;TZID=Asia/Tokyo:20270701T090000\n\
             DURATION:PT1H\n\
             RRULE:FREQ=DAILY;COUNT=2\n\
             EXDATE:20270701T090000",
            &["2027-07-02T00:00Z/2027-07-02T01:00Z"],
        ),
    ] {
        assert_eq!(closed_times_for_event(lines), expected, "{lines}");
    }
}

#[test]
fn folded_lines_parse_with_any_line_ending_and_encoding() {
    let text = "BEGIN:VCALENDAR\r\n\
                BEGIN:VEVENT\r\n\
                SUMMARY:New\r\n  Year\\, folded:with colons\r\n\
                DTSTART;VAL\r\n UE=DATE:2027\r\n\
                \t0101\r\n\
                DESCRIPTION:First line\r\n\
                second line, not folded\r\n\
                X-A;B=\"c;d:e\":f\r\n\
                BEGIN:VALARM\r\n\
                DTSTART:never\r\n\
                END:VALARM\r\n\
                END:VEVENT\r\n\
                END:VCALENDAR\r\n\
                \r\n";

    let expected = ["2026-12-31T23:00Z/2027-01-01T23:00Z"];
    let wide = |text: &str| -> Vec<u8> { text.encode_utf16().flat_map(u16::to_le_bytes).collect() };
    for bytes in [
        text.as_bytes().to_vec(),
        text.replace("\r\n", "\n").into_bytes(),
        text.replace('\n', "").into_bytes(),
        format!("\u{feff}{text}").into_bytes(),
        wide(&format!("\u{feff}{text}")),
    ] {
        let events = read_with(&bytes, |_| {}).expect("reads");
        assert_eq!(closed_times(&events), expected);
        assert!(events.left_out.is_empty(), "{:?}", events.left_out);
    }
}

#[test]
fn include_and_exclude_filters_select_events_by_text() {
    let text = "BEGIN:VCALENDAR\n\
                BEGIN:VEVENT\n\
                SUMMARY:Neujahr\n\
                CATEGORIES:Feiertag\\, CH\n\
                DTSTART:20270101\n\
                END:VEVENT\n\
                BEGIN:VEVENT\n\
                SUMMARY:Sechseläuten\n\
                DESCRIPTION:FEIERTAG am Nachmittag\n\
                DTSTART:20270419\n\
                END:VEVENT\n\
                BEGIN:VEVENT\n\
                SUMMARY:Sitzung\n\
                DTSTART:20270601\n\
                END:VEVENT\n\
                END:VCALENDAR\n";

    let days = |only: &[&str], except: &[&str]| {
        let owned = |texts: &[&str]| -> Vec<String> {
            texts.iter().map(|text| (*text).to_owned()).collect()
        };
        let only = owned(only);
        let except = owned(except);
        let options = Options { only: &only, except: &except, ..default_options() };
        calendar::read(text.as_bytes(), &options).map(|events| closed_times(&events).len())
    };

    assert_eq!(days(&[], &[]), Ok(3));
    assert_eq!(days(&["feiertag"], &[]), Ok(2));
    assert_eq!(days(&["feiertag, ch", "sitzung"], &[]), Ok(2));
    assert_eq!(days(&["feiertag"], &["SECHSELÄUTEN"]), Ok(1));
    assert_eq!(days(&[], &["feiertag", "sitzung"]), Ok(0));
    let problem = days(&["holiday"], &[]).expect_err("a mistake");
    assert!(problem.contains("\"holiday\""), "{problem}");
}

#[test]
fn events_as_open_times_close_all_other_time() {
    let text = "BEGIN:VCALENDAR\n\
                BEGIN:VEVENT\n\
                DTSTART:20270105T200000Z\n\
                DURATION:PT4H\n\
                RRULE:FREQ=WEEKLY;COUNT=2\n\
                END:VEVENT\n\
                BEGIN:VEVENT\n\
                DTSTART:20270120\n\
                END:VEVENT\n\
                END:VCALENDAR\n";
    let events = read_with(text.as_bytes(), |options| {
        options.zone = Some("UTC");
        options.from = timestamp("2027-01-01T00:00:00Z");
        options.until = timestamp("2027-02-01T00:00:00Z");
    })
    .expect("reads");

    let noon =
        Interval { from: timestamp("2027-01-20T12:00:00Z"), to: timestamp("2027-01-21T12:00:00Z") };
    assert_eq!(
        closed_times_with(&events, EventEffect::Open, &[noon]),
        [
            "2027-01-01T00:00Z/2027-01-05T20:00Z",
            "2027-01-06T00:00Z/2027-01-12T20:00Z",
            "2027-01-13T00:00Z/2027-01-20T00:00Z",
            "2027-01-21T12:00Z/2027-02-01T00:00Z",
        ]
    );
    // Half of a closed day.
    assert_eq!(
        closed_times_with(&events, EventEffect::Close, &[noon])[2..],
        ["2027-01-20T00:00Z/2027-01-20T12:00Z"]
    );
}

#[test]
fn invalid_events_are_skipped_and_reported() {
    let good = "BEGIN:VEVENT\nDTSTART:20270101\nEND:VEVENT\n";
    for (lines, line, parts) in [
        ("SUMMARY:Lunch", 5, &["no DTSTART"][..]),
        ("DTSTART;VALUE=DATE:20270230", 6, &["DTSTART", "20270230", "20270101"]),
        ("DTSTART:20270101T250000Z\nDURATION:PT1H", 6, &["T250000Z"]),
        ("DTSTART;20270101", 6, &["DTSTART;20270101", "NAME:VALUE"]),
        (
            "DTSTART;TZID=Plant 7:20270101T090000\nDURATION:PT1H",
            6,
            &["\"Plant 7\"", "Europe/Zurich"],
        ),
        ("DTSTART:20270101T090000Z", 6, &["no DTEND or DURATION"]),
        ("DTSTART:20270101T090000Z\nDURATION:1h", 7, &["1h", "PT2H30M"]),
        ("DTSTART:20270101T090000Z\nDURATION:-PT1H", 7, &["-PT1H"]),
        (
            "DTSTART:20270101T090000Z\nDTEND:20270101T080000Z",
            7,
            &["DTEND ends the event before it begins"],
        ),
        ("DTSTART:20270102\nDTEND:20270101", 7, &["before it begins"]),
        ("DTSTART:20270101\nDURATION:PT1H", 7, &["P1D"]),
        ("DTSTART:20270101\nDTSTART:20270102", 7, &["twice", "line 6"]),
        ("DTSTART:20270101\nRRULE:FREQ=OFTEN", 7, &["RRULE FREQ \"OFTEN\"", "DAILY"]),
        ("DTSTART:20270101\nRRULE:FREQ=YEARLY;BYMONTH=2;BYMONTHDAY=30", 7, &["never occurs"]),
        ("DTSTART:20270101\nEXRULE:FREQ=DAILY", 7, &["EXRULE", "EXDATE"]),
        ("DTSTART:20270101\nEXDATE:tomorrow", 7, &["EXDATE", "tomorrow"]),
        ("DTSTART:20270101\nRECURRENCE-ID;RANGE=THISANDPRIOR:20270102", 7, &["RANGE"]),
    ] {
        let text = format!(
            "BEGIN:VCALENDAR\n{good}{}",
            &single_event_calendar(&format!("{lines}\nSUMMARY:Lunch"))[16..]
        );
        let events = read(&text).unwrap_or_else(|problem| panic!("{lines}: {problem}"));

        let said: Vec<String> = events.left_out.iter().map(ToString::to_string).collect();
        assert_eq!(said.len(), 1, "{lines}: {said:?}");
        assert!(said[0].starts_with(&format!("line {line} (Lunch): ")), "{lines}: {said:?}");
        for part in parts {
            assert!(said[0].contains(part), "{lines}: {said:?} lacks {part:?}");
        }

        // The other event counts.
        assert_eq!(closed_times(&events), ["2026-12-31T23:00Z/2027-01-01T23:00Z"], "{lines}");

        // Alone, it must not replace a calendar by an empty one.
        if !lines.contains("RANGE") {
            let problem = read(&single_event_calendar(lines)).expect_err(lines);
            assert!(problem.contains("no event that can be read"), "{lines}: {problem}");
        }
    }
}

#[test]
fn non_calendar_files_are_refused() {
    for (text, parts) in [
        ("", &["line 1", "empty", "BEGIN:VCALENDAR"][..]),
        ("<html>login</html>", &["line 1", "<html>", "BEGIN:VCALENDAR"]),
        ("\nBEGIN:VCARD\nEND:VCARD", &["line 2", "BEGIN:VCARD"]),
        (
            "BEGIN:VCALENDAR\nBEGIN:VEVENT\nDTSTART:20270101\nEND:VEVENT\n",
            &["line 1", "VCALENDAR", "cut off"],
        ),
    ] {
        let problem = read(text).expect_err(text);
        for part in parts {
            assert!(problem.contains(part), "{text}: {problem} lacks {part:?}");
        }
    }
}

/// Small files that expand to huge calendars, or take long to read.
#[test]
fn hostile_files_are_refused_within_limits() {
    let many = |count: usize, text: &str| {
        format!("BEGIN:VCALENDAR\n{}END:VCALENDAR\n", text.repeat(count))
    };
    let seconds =
        single_event_calendar("DTSTART:20270101T000000Z\nDURATION:PT1S\nRRULE:FREQ=SECONDLY");
    let costly = "BEGIN:VEVENT\n\
                  DTSTART:20270101\n\
                  RRULE:FREQ=YEARLY;BYMONTH=2;BYMONTHDAY=29;BYDAY=MO;INTERVAL=7\n\
                  END:VEVENT\n";
    // Each date would look at all parameters.
    let parameters = ";A=1".repeat(10_000);
    let dates = "20270101,".repeat(10_000);
    let product = single_event_calendar(&format!("DTSTART:20270101\nEXDATE{parameters}:{dates}"));

    for (text, part) in [
        (many(50_001, "BEGIN:VEVENT\nEND:VEVENT\n"), "more than 50000 events"),
        (many(1_000_000, "BEGIN:A\n"), "components are open"),
        (seconds, "more than 100000 times"),
        (many(40_000, costly), "too long to evaluate"),
        (product, "is not NAME:VALUE"),
        (" ".repeat(calendar::FILE_BYTES_MAX + 1), "larger than"),
    ] {
        let problem =
            read_with(text.as_bytes(), |options| options.steps = 2_000_000).expect_err(part);
        assert!(problem.starts_with("line "), "{problem}");
        assert!(problem.contains(part), "{problem} lacks {part:?}");
    }

    // Every other day closes too much for one calendar.
    let every_other = single_event_calendar("DTSTART:20270101\nRRULE:FREQ=DAILY;INTERVAL=2");
    let events = read_with(every_other.as_bytes(), |options| {
        options.until = timestamp("2060-01-01T00:00:00Z")
    })
    .expect("reads");
    let problem = events.to_calendar(EventEffect::Close, &[], &BundledZones).expect_err("too much");
    assert!(problem.contains("at most 2000"), "{problem}");
}

/// libical, ical.js and recurring-ical-events agree on the closed times of these files.
#[test]
fn closed_times_of_test_calendars_match_other_libraries() {
    let files = std::fs::read_dir(Path::new(DATA_DIR).join("compared")).expect("a folder");
    let mut paths: Vec<_> = files.map(|file| file.expect("an entry").path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "ics"));
    assert_eq!(paths.len(), 17);

    let mut wrong = Vec::new();
    for path in paths {
        let case = std::fs::read_to_string(path.with_extension("expected.json")).expect("readable");
        let case: serde_json::Value = serde_json::from_str(&case).expect("JSON");
        let instant = |value: &serde_json::Value| timestamp(value.as_str().expect("an instant"));
        let from = instant(&case["from"]);
        let to = instant(&case["to"]);

        let bytes = std::fs::read(&path).expect("readable");
        let options = Options {
            zone: case["zone"].as_str(),
            until: instant(&case["until"]),
            ..default_options()
        };
        let events = calendar::read(&bytes, &options);
        let found = events.map(|events| {
            let found = closed_intervals(&events, EventEffect::Close, &[]).into_iter();
            let cut = found.map(|interval| (interval.from.max(from), interval.to.min(to)));
            cut.filter(|(from, to)| from < to).collect::<Vec<_>>()
        });

        let expected = case["closed"].as_array().expect("a list").iter();
        let expected = expected.map(|pair| (instant(&pair[0]), instant(&pair[1])));
        if found != Ok(expected.collect()) {
            wrong.push(format!("{}: {found:?}", path.display()));
        }
    }

    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
