//! For each flag that takes a value a wrong one, and what must be said about it. The flags are
//! counted off the command line itself (`src/args/tests.rs`): one that is new and stands neither
//! here nor among those that take any value fails a test.

use sched_core::task::{POLICIES, PolicyField, PolicyValueKind};

/// A wrong value.
#[derive(Clone, Debug)]
pub(crate) struct InvalidValueCase {
    /// The verb, or nothing for a flag of all verbs.
    pub(crate) verb: &'static str,
    /// The flag without dashes.
    pub(crate) flag: &'static str,
    /// What else must be given, in words of a shell.
    pub(crate) beside: &'static str,
    /// The wrong value.
    pub(crate) value: &'static str,
    /// How the value is repeated in the message, where it is not as given.
    pub(crate) shown: &'static str,
    /// What would be right, as the message says it.
    pub(crate) right: &'static str,
}

const fn invalid_case(
    verb: &'static str,
    flag: &'static str,
    beside: &'static str,
    value: &'static str,
    right: &'static str,
) -> InvalidValueCase {
    InvalidValueCase { verb, flag, beside, value, shown: value, right }
}

/// Of `enqueue`, with an action.
const fn enqueue_case(
    flag: &'static str,
    beside: &'static str,
    value: &'static str,
    right: &'static str,
) -> InvalidValueCase {
    invalid_case("enqueue", flag, beside, value, right)
}

/// The same, where the message repeats a part of the value, or makes it visible.
const fn with_displayed_value(shown: &'static str, row: InvalidValueCase) -> InvalidValueCase {
    InvalidValueCase { shown, ..row }
}

/// A name with a control character, which the message makes visible.
const fn invalid_name_case(
    verb: &'static str,
    flag: &'static str,
    beside: &'static str,
) -> InvalidValueCase {
    with_displayed_value("a\\tb", invalid_case(verb, flag, beside, "a\tb", NAME))
}

/// A value of `enqueue` that refers to `/no/such/file`.
const fn missing_file_case(
    flag: &'static str,
    beside: &'static str,
    value: &'static str,
) -> InvalidValueCase {
    with_displayed_value("/no/such/file", enqueue_case(flag, beside, value, "No such file"))
}

const INSTANT: &str = "2027-03-01T09:00:00Z";
const DURATION: &str = "90m";
const ZONE: &str = "Europe/Zurich";
const NUMBER: &str = "for example 10";
const NAME: &str = "\"nightly\"";

/// Returns the rows of the table, and one for each policy.
pub(crate) fn invalid_value_cases() -> Vec<InvalidValueCase> {
    let of_policy = |policy: &PolicyField| InvalidValueCase {
        right: policy.example,
        ..enqueue_case(policy.name.replace('_', "-").leak(), "--sample ok", "no such value,", "")
    };
    let mut rows: Vec<InvalidValueCase> = POLICIES
        .iter()
        .filter(|policy| policy.value_kind() != PolicyValueKind::Flag)
        .map(of_policy)
        .collect();
    rows.extend_from_slice(INVALID_VALUE_CASES);
    rows
}

/// The table. Each row is a flag; a flag may have several.
const INVALID_VALUE_CASES: &[InvalidValueCase] = &[
    // What every verb takes.
    invalid_case("", "endpoint", "status", "ftp://x", "127.0.0.1:7400"),
    invalid_case("", "context", "status", "nowhere", "known contexts"),
    invalid_case("", "output", "status", "xml", "yaml"),
    invalid_name_case("", "namespace", "enqueue --sample ok"),
    invalid_case("", "deadline", "status", "soon", DURATION),
    // Steps.
    invalid_case("step wait", "timeout", "approval", "soon", DURATION),
    // Schedules.
    enqueue_case("at", "--sample ok", "noon", INSTANT),
    enqueue_case("in", "--sample ok", "soon", DURATION),
    enqueue_case("in", "--sample ok", "11y", "2d"),
    enqueue_case("every", "--sample ok", "soon", DURATION),
    enqueue_case("every", "--sample ok", "1ms", "5m"),
    enqueue_case("anchor", "--sample ok --every 1h", "noon", INSTANT),
    with_displayed_value(
        "99",
        enqueue_case("cron", "--sample ok", "99 * * * *", "0 to 59, for example 30"),
    ),
    enqueue_case("cron", "--sample ok", "0 9 * *", "30 9 * * MON-FRI"),
    with_displayed_value("OFTEN", enqueue_case("rrule", "--sample ok", "FREQ=OFTEN", "DAILY")),
    enqueue_case("dtstart", "--sample ok --rrule FREQ=DAILY", "noon", INSTANT),
    enqueue_case("rdate", "--sample ok --rrule FREQ=DAILY", "noon", INSTANT),
    enqueue_case("exdate", "--sample ok --rrule FREQ=DAILY", "noon", INSTANT),
    enqueue_case("after", "--sample ok", "", "42,nightly"),
    enqueue_case("after-each", "--sample ok", "", "42,nightly"),
    enqueue_case("on-closed", "--sample ok --cron @daily --calendar c", "maybe", "before"),
    enqueue_case("on", "--sample ok --after 1", "maybe", "success"),
    enqueue_case("not-before", "--sample ok --every 1h", "noon", INSTANT),
    enqueue_case("until", "--sample ok --every 1h", "noon", INSTANT),
    enqueue_case("expires", "--sample ok --in 1h", "noon", INSTANT),
    enqueue_case("count", "--sample ok --every 1h", "0", NUMBER),
    enqueue_case("count", "--sample ok --every 1h", "x", NUMBER),
    enqueue_case("jitter", "--sample ok --every 1h", "some", DURATION),
    invalid_name_case("enqueue", "calendar", "--sample ok --every 1h"),
    enqueue_case("tz", "--sample ok --cron @daily", "Mars/Olympus", ZONE),
    enqueue_case("dst", "--sample ok --cron @daily", "maybe", "shift"),
    enqueue_case("before", "--sample ok --at 2030-01-01T09:00:00Z", "early", DURATION),
    // Actions.
    enqueue_case("env", "-- ls", "nonsense", "KEY=VALUE"),
    missing_file_case("env", "-- ls", "K=@/no/such/file"),
    enqueue_case("params", "-- ls", "nonsense", "LIMIT"),
    enqueue_case("secret-env", "-- ls", "nonsense", "PGPASSWORD=db-password"),
    enqueue_case("secret-input", "-- cat", "{}", "db-password"),
    missing_file_case("stdin", "-- cat", "@/no/such/file"),
    enqueue_case("success-code", "-- ls", "x", NUMBER),
    enqueue_case("user", "-- ls", "a b", "backup"),
    enqueue_case("limit-cpu", "-- ls", "1500ms", "90s"),
    enqueue_case("limit-memory", "-- ls", "9x", "512M"),
    enqueue_case("limit-files", "-- ls", "x", NUMBER),
    enqueue_case("image", "", "a b", "ghcr.io/acme/backup:1.4"),
    enqueue_case("volume", "--image alpine", "nonsense", "/srv/backup:/backup"),
    enqueue_case("cpus", "--image alpine", "many", "0.5"),
    enqueue_case("pull", "--image alpine", "maybe", "always"),
    enqueue_case("network", "--image alpine", "a b", "host"),
    missing_file_case("kubernetes", "", "@/no/such/file"),
    enqueue_case("expect-header", "--http http://x", "nonsense", "Content-Type: json"),
    with_displayed_value(
        "nowhere",
        enqueue_case("http", "", "GET nowhere", "https://example.org/hook"),
    ),
    enqueue_case("header", "--http http://x", "nonsense", "Name: value"),
    missing_file_case("header", "--http http://x", "Name: @/no/such/file"),
    enqueue_case("secret-header", "--http http://x", "nonsense", "Authorization=Bearer {api}"),
    missing_file_case("body", "--http http://x", "@/no/such/file"),
    enqueue_case("http-status", "--http http://x", "x", NUMBER),
    enqueue_case("http-timeout", "--http http://x", "soon", DURATION),
    enqueue_case("progress-timeout", "--queue q", "soon", DURATION),
    enqueue_case("expect", "--http http://x", "(ok", "ok|done"),
    invalid_name_case("enqueue", "queue", ""),
    enqueue_case("payload", "--queue q", "{x", "{\"width\": 640}"),
    missing_file_case("payload", "--queue q", "@/no/such/file"),
    enqueue_case("sample", "", "perhaps", "ok,500"),
    enqueue_case("mail-to", "--subject s", "Ann <ann@x.org>", "ann@example.org"),
    enqueue_case("mail-cc", "--mail-to a@x.org --subject s", "bob", "ann@example.org"),
    enqueue_case("mail-from", "--mail-to a@x.org --subject s", "me", "ann@example.org"),
    with_displayed_value(
        "a\\nBcc: x@y",
        enqueue_case("subject", "--mail-to a@x.org", "a\nBcc: x@y", "one line"),
    ),
    missing_file_case("text", "--mail-to a@x.org --subject s", "@/no/such/file"),
    // Policies, where a value is nearly right.
    enqueue_case("missed", "--sample ok", "all:0", "1 to 1000"),
    enqueue_case("tries", "--sample ok", "0", "1 to 1000"),
    enqueue_case("retry-factor", "--sample ok", "0.5", "1.5"),
    enqueue_case("priority", "--sample ok", "1000", "-100 to 100"),
    enqueue_case("rate", "--sample ok --group g", "0/s", "10/s"),
    enqueue_case("group", "--sample ok", "reports:0", "reports:2"),
    // The rest of a task.
    enqueue_case("file", "", "/no/such/file.yaml", "No such file"),
    invalid_case("enqueue", "prune", "--file x.yaml", "nonsense", "gpu=yes"),
    enqueue_case("name", "--sample ok", "42", "t42"),
    enqueue_case("label", "--sample ok", "nonsense", "gpu=yes"),
    invalid_name_case("enqueue", "owner", "--sample ok"),
    invalid_name_case("enqueue", "request-id", "--sample ok"),
    // Other verbs.
    invalid_case("move", "at", "1", "noon", INSTANT),
    invalid_case("move", "in", "1", "soon", DURATION),
    invalid_case("move", "tz", "1 --at 2027-01-01", "Mars/Olympus", ZONE),
    invalid_case("update", "to-revision", "1", "x", NUMBER),
    invalid_case("revisions", "diff", "1", "x", NUMBER),
    invalid_case("delete-history", "before", "1 --yes", "noon", INSTANT),
    invalid_case("delete-history", "tz", "1 --yes --before 2027-01-01", "Mars/Olympus", ZONE),
    invalid_case("delete-history", "state", "1 --yes", "SLEEPING", "finished"),
    invalid_case("run", "param", "1", "nonsense", "gpu=yes"),
    invalid_name_case("run", "request-id", "1"),
    invalid_case("run", "args", "1", "{x", "JSON"),
    invalid_case("backfill", "from", "1 --to 2027-01-01T00:00Z", "noon", INSTANT),
    invalid_case("backfill", "to", "1 --from 2027-01-01T00:00Z", "noon", INSTANT),
    invalid_case("backfill", "tz", "1 --from 2027-01-01 --to 2027-01-02", "Mars/Olympus", ZONE),
    invalid_case("group-keys", "limit", "1", "0", NUMBER),
    invalid_case("group-keys", "weight", "1 ann", "0", NUMBER),
    invalid_case("group-keys", "concurrency", "1 ann", "x", NUMBER),
    invalid_case("group-keys", "unset", "1 ann", "speed", "weight"),
    invalid_case("resolve", "as", "1:1", "done", "finished"),
    invalid_case("pause", "until", "1", "noon", INSTANT),
    invalid_case("pause", "label", "", "nonsense", "gpu=yes"),
    invalid_case("resume", "label", "", "nonsense", "gpu=yes"),
    invalid_case("pause", "tz", "1 --until 2027-01-01", "Mars/Olympus", ZONE),
    invalid_case("list", "state", "", "SLEEPING", "QUEUED"),
    invalid_case("list", "label", "", "nonsense", "gpu=yes"),
    invalid_case("list", "limit", "", "x", NUMBER),
    invalid_case("runs", "state", "", "SLEEPING", "PENDING"),
    invalid_case("runs", "parent", "", "a:b", "42:3"),
    invalid_case("runs", "since", "", "soon", INSTANT),
    invalid_case("runs", "until", "", "soon", INSTANT),
    invalid_case("runs", "tz", "", "Mars/Olympus", ZONE),
    invalid_case("runs", "label", "", "nonsense", "gpu=yes"),
    invalid_case("runs", "limit", "", "x", NUMBER),
    invalid_case("ledger", "limit", "report", "0", NUMBER),
    invalid_case("ledger", "before", "report", "noon", INSTANT),
    invalid_case("ledger", "tz", "report", "Mars/Olympus", ZONE),
    invalid_case("logs", "attempt", "1:1", "0", NUMBER),
    invalid_case("logs", "tail", "1:1", "x", NUMBER),
    invalid_case("wait", "timeout", "1", "soon", DURATION),
    invalid_case("next", "every", "", "soon", DURATION),
    invalid_case("next", "anchor", "--every 1h", "noon", INSTANT),
    invalid_case("next", "cron", "", "0 9 * *", "30 9 * * MON-FRI"),
    with_displayed_value("OFTEN", invalid_case("next", "rrule", "", "FREQ=OFTEN", "DAILY")),
    invalid_case("next", "dtstart", "--rrule FREQ=DAILY", "noon", INSTANT),
    invalid_case("next", "rdate", "--rrule FREQ=DAILY", "noon", INSTANT),
    invalid_case("next", "exdate", "--rrule FREQ=DAILY", "noon", INSTANT),
    invalid_case("next", "tz", "--cron @daily", "Mars/Olympus", ZONE),
    invalid_case("next", "dst", "--cron @daily", "maybe", "shift"),
    invalid_case("next", "after", "--cron @daily", "noon", INSTANT),
    invalid_case("next", "from", "@daily", "anacron", "celery"),
    invalid_case("import", "from", "crontab x", "anacron", "busybox"),
    invalid_case("import", "as", "kubernetes x", "pod", "container"),
    invalid_case("import", "tz", "systemd Cargo.toml", "Mars/Olympus", ZONE),
    invalid_case("import", "user", "crontab x", "a/b", "backup"),
    invalid_case("import", "require", "crontab x", "nonsense", "gpu=yes"),
    invalid_name_case("next", "calendar", "--cron @daily"),
    invalid_case("next", "on-closed", "--cron @daily --calendar c", "maybe", "before"),
    invalid_case("next", "count", "--cron @daily", "0", NUMBER),
    invalid_case("next", "count", "--cron @daily", "10001", NUMBER),
    invalid_case("show spool", "limit", "", "x", NUMBER),
    invalid_case("calendar set", "day", "c", "tomorrow", "2027-12-24..2027-12-26"),
    invalid_case("calendar set", "day", "c", "2027-12-26..2027-12-24", "2027-12-24..2027-12-26"),
    invalid_case("calendar set", "interval", "c", "noon/2027-01-01", INSTANT),
    invalid_case("calendar set", "tz", "c", "Mars/Olympus", ZONE),
    invalid_case("calendar import", "from", "c /no/such/file", "noon", INSTANT),
    invalid_case("calendar import", "until", "c /no/such/file", "noon", INSTANT),
    invalid_case(
        "calendar import",
        "open",
        "c /no/such/file",
        "tomorrow",
        "2027-12-24..2027-12-26",
    ),
    invalid_case("calendar import", "open", "c /no/such/file", "noon/2027-01-01", INSTANT),
    invalid_case("calendar import", "url", "c", "webcal://example.org", "https://"),
    invalid_case("calendar import", "tz", "c /no/such/file", "Mars/Olympus", ZONE),
    // Access.
    invalid_case("login", "data-dir", "", "/no/such/folder", "data folder"),
    invalid_name_case("login", "name", "--data-dir /no/such/folder"),
    invalid_case("token create", "role", "ann", "boss", "submitter"),
    invalid_name_case("token create", "tasks", "ann --role runner"),
    invalid_name_case("token create", "queues", "w --role worker"),
    invalid_name_case("token create", "labels", "w --role worker"),
    invalid_name_case("token create", "workers", "w --role worker"),
    invalid_case("token create", "expires", "ann --role viewer", "soon", DURATION),
    invalid_case("token create", "expires", "ann --role viewer", "0s", "or never"),
    invalid_case("token create", "expires", "ann --role viewer", "4000d", "3660d"),
    invalid_case("token create", "rate", "ann --role viewer", "x", NUMBER),
    invalid_case("token create", "rate", "ann --role viewer", "0", NUMBER),
    invalid_name_case("token revoke", "name", ""),
    invalid_name_case("sso set", "issuer", "id --client-id c"),
    invalid_name_case("sso set", "client-id", "id --issuer https://id"),
    invalid_name_case("sso set", "scopes", "id --issuer https://id --client-id c"),
    invalid_case(
        "sso set",
        "client-secret-file",
        "id --issuer https://id --client-id c",
        "/no/such/file",
        "No such file",
    ),
    invalid_case("sso allow", "role", "id a=b", "boss", "submitter"),
    invalid_name_case("sso allow", "tasks", "id a=b --role runner"),
    invalid_case("namespace set", "actions", "shop", "dance", "http"),
    invalid_name_case("namespace set", "users", "shop"),
    invalid_name_case("namespace set", "images", "shop"),
    invalid_case("namespace set", "http", "shop", "everywhere", "10.0.0.0/8"),
    invalid_name_case("namespace set", "mail-domains", "shop"),
    invalid_case("namespace set", "tasks-max", "shop", "x", NUMBER),
    invalid_case("namespace set", "running-max", "shop", "x", NUMBER),
    invalid_case("namespace set", "backlog-max", "shop", "9x", "512M"),
    invalid_name_case("namespace set", "notify", "shop"),
    invalid_case("channel set", "format", "ops https://example.org", "irc", "slack"),
    invalid_case(
        "cluster backup",
        "passphrase-file",
        "backup.sched",
        "/no/such/file",
        "No such file",
    ),
    invalid_name_case("secret set", "hosts", "db"),
    invalid_case("ui", "port", "", "x", NUMBER),
    invalid_case("audit", "since", "", "noon", INSTANT),
    invalid_case("audit", "tz", "--since 2027-01-01", "Mars/Olympus", ZONE),
    invalid_case("audit", "limit", "", "x", NUMBER),
];
