//! `export`: what it writes can be applied to another cluster.

use crate::fixture::Fixture;
use crate::support::{run, run_json, run_ok, run_ok_with_input, start_node};

const FILE: &str = r#"
- {name: last, schedule: {after_each: first}, action: {sample: ok}}
- name: first
  labels: {team: a}
  schedule: {cron: "0 9 * * 1-5", tz: Europe/Zurich, jitter: 5m}
  action: {command: [/bin/echo, "NO", "two\nlines"], env: {A: "1"}}
  policy: {tries: 3, retry_factor: 1.5, require: {gpu: "yes"}, notify: "mailto:ann@example.org"}
- {schedule: {every: 90m}, action: {http: "POST http://example.org/", body: "ä"}}
- name: big
  schedule: {at: "2031-05-01T09:00", tz: Europe/Berlin}
  action: {queue: q, payload: {id: 9007199254740993, us: 1800000000000000001}}
"#;

#[tokio::test]
async fn an_export_applied_to_an_empty_cluster_gives_the_same_export() {
    let cluster = start_node().await;
    run_ok_with_input(&cluster, "enqueue -f -", FILE.as_bytes()).await;
    // By id, which another cluster would not know.
    run_ok(&cluster, "enqueue --name by-id --after-each 1 --sample ok").await;
    for format in ["table", "json"] {
        let words = format!("export -o {format}");
        let exported = run_ok(&cluster, &words).await;
        for number in ["9007199254740993", "1800000000000000001"] {
            assert!(exported.contains(number), "{exported}");
        }
        let other = start_node().await;
        run_ok_with_input(&other, "enqueue -f -", exported.as_bytes()).await;

        assert_eq!(run_ok(&other, &words).await, exported);
    }
    let one = run_json(&cluster, "export by-id -o json").await;
    assert_eq!(one[0]["schedule"]["after_each"], serde_json::json!(["first"]));
}

#[tokio::test]
async fn export_skips_and_reports_tasks_with_binary_fields() {
    let cluster = Fixture::start();
    for name in ["bytes", "text"] {
        run_ok(&cluster, &format!("enqueue --manual --name {name} -- cat")).await;
    }
    cluster.set_stdin(1, vec![0xff, 0]);
    let ran = run(&cluster, "export").await;
    assert!(ran.code == 1 && ran.stderr.contains("task 1 is left out: action.stdin"), "{ran:?}");
    assert!(ran.stdout.contains("\"text\"") && !ran.stdout.contains("\"bytes\""), "{ran:?}");
}

#[tokio::test]
async fn deeply_nested_payload_does_not_break_the_export_of_other_tasks() {
    let cluster = Fixture::start();
    for levels in [60, 125] {
        let payload = "[".repeat(levels) + &"]".repeat(levels);
        run_ok(
            &cluster,
            &format!("enqueue --manual --name l{levels} --queue q --payload {payload}"),
        )
        .await;
    }

    let ran = run(&cluster, "export").await;
    assert!(ran.code == 1 && ran.stderr.contains("task 2 is left out: action.payload"), "{ran:?}");
    assert_eq!(sched_document::read("export", &ran.stdout).map(|tasks| tasks.len()), Ok(1));
}
