//! Calendars: set by flags, imported from files, shown, deleted.

use sched_client::v1;
use sched_tests::cluster::Cluster;

use crate::fixture::Fixture;
use crate::support::{
    assert_contains_all, assert_fails, run_json, run_ok, run_with_input, start_node,
};

const HOLIDAYS: &str = "BEGIN:VCALENDAR\r\n\
                        BEGIN:VEVENT\r\n\
                        SUMMARY:New Year\r\n\
                        DTSTART;VALUE=DATE:20270101\r\n\
                        RRULE:FREQ=YEARLY\r\n\
                        END:VEVENT\r\n\
                        BEGIN:VEVENT\r\n\
                        DTSTART:20270301T180000\r\n\
                        DURATION:PT12H\r\n\
                        END:VEVENT\r\n\
                        END:VCALENDAR\r\n";

#[tokio::test]
async fn calendars_are_set_imported_shown_and_deleted() {
    let cluster = start_node().await;
    let set = "calendar set holidays --day 2027-12-24..2027-12-26 --day 2027-01-01";
    let interval = "--interval 2027-03-01T18:00/2027-03-02T06:00 --tz Europe/Zurich";
    let made = run_json(&cluster, &format!("{set} {interval} -o json")).await;
    assert_eq!(
        (&made["days"], &made["intervals"], &made["generation"]),
        (&4.into(), &1.into(), &1.into())
    );
    let shown = run_json(&cluster, "calendar get holidays -o json").await;
    assert_eq!(shown["days"][3], "2027-12-26");
    assert_eq!(shown["intervals"][0]["from"], "2027-03-01T17:00:00.000Z");

    let import = "calendar import holidays - --from 2027-01-01 --until 2029-06-01 --tz \
                  Europe/Zurich -o json";
    let made = run_with_input(&cluster, import, HOLIDAYS.as_bytes()).await.json();
    assert_eq!((&made["days"], &made["intervals"]), (&3.into(), &1.into()));
    let shown = run_json(&cluster, "calendar get holidays -o json").await;
    assert_eq!(shown["days"], serde_json::json!(["2027-01-01", "2028-01-01", "2029-01-01"]));
    assert_eq!(shown["intervals"][0]["to"], "2027-03-02T05:00:00.000Z");
    let broken = HOLIDAYS.replace("PT12H", "12 hours");
    run_with_input(&cluster, &format!("{import} --strict"), broken.as_bytes())
        .await
        .expect_failure(2, &["standard input, line 9", "12 hours", "PT2H30M", "--strict"]);

    assert!(run_ok(&cluster, "calendar list").await.contains("Europe/Zurich"));
    run_ok(&cluster, "calendar delete holidays").await;
    assert_fails(&cluster, "calendar get holidays", 4, &["does not exist"]).await;
}

#[tokio::test]
async fn import_from_url_sends_source_with_all_options() {
    let cluster = Fixture::start();
    let url = "https://example.org/private/holidays.ics";
    let import = format!("calendar import holidays --url {url} --tz Europe/Zurich");
    let options = "--only holiday --except school --open 2027-12-24 --invert --strict";
    run_ok(&cluster, &format!("{import} {options}")).await;

    let calendar = cluster.executed_requests::<v1::SetCalendarRequest>().remove(0).calendar;
    let summary = v1::CalendarSummary {
        source: calendar.clone().and_then(|calendar| calendar.source),
        ..Default::default()
    };
    cluster.set_fixed_reply::<v1::GetCalendarRequest>(v1::GetCalendarReply {
        calendar,
        ..Default::default()
    });
    cluster.set_fixed_reply::<v1::ListCalendarsRequest>(v1::ListCalendarsReply {
        calendars: vec![summary],
    });

    let shown = run_json(&cluster, "calendar get holidays -o json").await;
    let expected = serde_json::json!({
        "url": url,
        "tz": "Europe/Zurich",
        "only": ["holiday"],
        "except": ["school"],
        "open": ["2027-12-24"],
        "invert": true,
        "strict": true,
        "read_at": "1970-01-01T00:00:00.000Z",
        "next_at": "1970-01-01T00:00:00.000Z",
        "failures": 0,
        "problem": null,
    });
    assert_eq!(shown["source"], expected);

    let table = run_ok(&cluster, "calendar get holidays").await;
    assert!(table.contains(url) && table.contains("next read"), "{table}");
    let list = run_ok(&cluster, "calendar list").await;
    assert!(list.contains("read 1970-01-01"), "{list}");
}

/// Imports a file in UTC and returns what it says, and the days and intervals of the calendar.
async fn import_calendar(cluster: &Cluster, flags: &str, file: &str) -> (String, String) {
    let import = "calendar import c - --from 2027-01-01 --until 2027-12-31";
    let ran = run_with_input(cluster, &format!("{import} {flags}"), file.as_bytes()).await;
    assert_eq!(ran.code, 0, "{ran:?}");
    let shown = run_json(cluster, "calendar get c -o json").await;
    let closed = format!("{} {}", shown["days"], shown["intervals"]);
    (ran.stderr, closed.replace(":00.000Z", "").replace('"', ""))
}

#[tokio::test]
async fn import_reports_skipped_events_and_keeps_open_times() {
    let cluster = start_node().await;
    let file = "BEGIN:VCALENDAR\n\
                BEGIN:VEVENT\n\
                SUMMARY:Christmas\n\
                DTSTART:20271224\n\
                DTEND:20271226\n\
                END:VEVENT\n\
                BEGIN:VEVENT\n\
                SUMMARY:Party\n\
                DTSTART;TZID=Nowhere:20270601T180000\n\
                DURATION:PT2H\n\
                END:VEVENT\n\
                END:VCALENDAR\n";

    let (said, closed) = import_calendar(&cluster, "", file).await;
    assert_eq!(closed, "[2027-12-24,2027-12-25] []");
    let parts = ["standard input, line 9 (Party)", "\"Nowhere\"", "names no time zone", "--tz"];
    assert_contains_all(&said, &parts);

    // Half a day, and a whole one.
    let half = "--tz UTC --except party --open 2027-12-24T00:00/2027-12-24T12:00";
    let (said, closed) = import_calendar(&cluster, half, file).await;
    assert_eq!(
        (said.as_str(), closed.as_str()),
        ("", "[2027-12-25] [{from:2027-12-24T12:00,to:2027-12-25T00:00}]")
    );
    let (_, closed) = import_calendar(&cluster, "--only christmas --open 2027-12-25", file).await;
    assert_eq!(closed, "[2027-12-24] []");

    let (_, closed) = import_calendar(&cluster, "--only christmas --invert", file).await;
    let expected = "[] \
                    [{from:2027-01-01T00:00,to:2027-12-24T00:00},\
                    {from:2027-12-26T00:00,to:2027-12-31T00:00}]";
    assert_eq!(closed, expected);

    // An empty feed is valid, but may be unexpected.
    let (said, closed) = import_calendar(&cluster, "", "BEGIN:VCALENDAR\nEND:VCALENDAR\n").await;
    assert_eq!(closed, "[] []");
    assert!(said.contains("closes no time"), "{said}");
}
