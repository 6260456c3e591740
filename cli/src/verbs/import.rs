//! `import`: the jobs of other schedulers as tasks; and `next --from`, for one expression.

use super::next::lines;
use super::tokens::quoted;
use super::{Cluster, apply, instant};
use crate::args::{CarrierWord, Format, Global, Import, Next, Prune, SystemWord};
use crate::error::{CliError, REFUSED};
use crate::flags::usage;
use crate::table::Table;
use crate::view::time::{in_text, now, on_the_clock};
use crate::{output, sources};
use sched_client::zones::SystemZones;
use sched_core::Timestamp;
use sched_core::schedule::Zones as _;
use sched_core::task::PolicySpec;
use sched_document::view::Instant;
use sched_document::{Document, name};
use sched_import::{Context, CronJobAction, Dialect, IMPORT_LABEL, Job, TranslationError};
use serde::Serialize;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;

/// Widest schedule in the table; longer ones are repeated below it.
const WORDS_MAX: usize = 60;

/// Shows the plan, or writes the tasks as documents.
pub(super) fn show(global: &Global, args: &Import) -> Result<(), CliError> {
    let jobs = jobs(args)?;
    output::data(global.output, &documents(&jobs), |tasks| {
        let also = format!(
            "\nNothing has changed. --apply creates or updates {} tasks; -o yaml writes them.\n",
            tasks.len()
        );
        plan(&jobs) + &users(&jobs, global.namespace()) + &also
    })
}

/// Shows the plan, and creates or updates the tasks, as `enqueue -f` does with the same documents. Without `--apply`, it is a dry run.
pub(super) async fn apply(cluster: &Cluster, args: &Import) -> Result<(), CliError> {
    let jobs = jobs(args)?;
    if cluster.global.output.is_for_people() {
        output::write(output::visible(&format!("{}\n", plan(&jobs))).as_bytes())?;
    }
    let documents = documents(&jobs);
    if documents.is_empty() {
        output::print_message("schedcli: no job can be imported");
        return Err(CliError::Said(REFUSED));
    }
    if let Some(job) = jobs.iter().find(|job| args.prune && job.is_invalid) {
        return Err(CliError::Usage(format!(
            "--prune: {} is invalid, so its task could be dequeued by mistake; correct or delete it. Nothing has changed",
            output::visible(&job.source)
        )));
    }
    let without_task = jobs.iter().filter(|job| job.task.is_none());
    let text = serde_json::to_string(&documents).map_err(|error| CliError::Usage(error.to_string()))?;
    let changes = apply::Changes {
        dry_run: !args.apply,
        // People suspend a job in the old system once it runs here.
        spared: without_task.map(|job| job.name.clone()).collect(),
        prune: args
            .prune
            .then(|| Prune::Label(IMPORT_LABEL.to_owned(), system_name(args.system).to_owned())),
        wait: false,
    };
    apply::apply_text(cluster, Path::new("import.json"), "import".to_owned(), &text, &changes).await
}

/// Returns advice about the users that the commands name. A new cluster allows none.
fn users(jobs: &[Job], namespace: &str) -> String {
    let documents = documents(jobs);
    let users: BTreeSet<&str> = documents
        .iter()
        .filter_map(|task| task.text(name::ACTION_USER))
        .collect();
    if users.is_empty() {
        return String::new();
    }
    let (namespace, users) = (quoted(namespace), quoted(&Vec::from_iter(users).join(",")));
    format!(
        "\nThe namespace must allow the users of these jobs. If it allows none yet:\n  schedcli namespace set {namespace} --users {users}\n"
    )
}

/// Returns the documents of the jobs that become tasks.
fn documents(jobs: &[Job]) -> Vec<Document> {
    jobs.iter()
        .filter_map(|job| job.task.as_ref())
        .map(Document::from_spec)
        .collect()
}

fn system_name(system: SystemWord) -> &'static str {
    match system {
        SystemWord::Crontab => "crontab",
        SystemWord::Systemd => "systemd",
        SystemWord::Kubernetes => "kubernetes",
        SystemWord::Dkron => "dkron",
        SystemWord::Quartz => "quartz",
    }
}

fn jobs(args: &Import) -> Result<Vec<Job>, CliError> {
    let dialect = match &args.from {
        Some(_) if args.system != SystemWord::Crontab => {
            return Err(CliError::Usage("--from: means something only for crontabs".to_owned()));
        }
        Some(from) => from.parse().map_err(CliError::Usage)?,
        None if args.system == SystemWord::Crontab => cron_of_this_machine()?,
        None => Dialect::Debian,
    };
    let carrier = match args.carrier {
        Some(_) if args.system != SystemWord::Kubernetes => {
            return Err(CliError::Usage("--as: means something only for kubernetes".to_owned()));
        }
        Some(CarrierWord::Container) => CronJobAction::Container,
        Some(CarrierWord::Job) | None => CronJobAction::Job,
    };
    let files = sources::read(args.system, &args.paths)?;
    let zones = SystemZones::open();
    let zone = match &args.tz {
        Some(zone) if zones.zone(zone).is_none() => return Err(unknown_zone(zone)),
        Some(zone) => zone.clone(),
        None if args.system == SystemWord::Kubernetes => "UTC".to_owned(),
        None => zone_of_this_machine()?,
    };
    let context = Context {
        zones: &zones,
        zone: &zone,
        now: now(),
    };
    let mut jobs = match args.system {
        SystemWord::Crontab => sched_import::import_crontabs(&files, dialect, &context),
        SystemWord::Systemd => sched_import::import_systemd(&files, &context),
        SystemWord::Kubernetes => {
            sched_import::import_kubernetes(&files, carrier, &context).map_err(CliError::Usage)?
        }
        SystemWord::Dkron => sched_import::import_dkron(&files, &context).map_err(CliError::Usage)?,
        SystemWord::Quartz => sched_import::import_quartz(&files, &context).map_err(CliError::Usage)?,
    };
    if jobs.is_empty() {
        let what = format!("no job of {} in {} files", system_name(args.system), files.len());
        return Err(CliError::Usage(what));
    }
    let required: Vec<String> = args
        .require
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    // A label that is given replaces the one that the job asks for.
    let is_given = |label: &str| {
        args.require
            .iter()
            .any(|(key, _)| label.split('=').next() == Some(key.as_str()))
    };
    for task in jobs.iter_mut().filter_map(|job| job.task.as_mut()) {
        let kept = task
            .policy
            .pairs()
            .filter(|(name, text)| *name != "require" || !is_given(text));
        let pairs = kept.chain(required.iter().map(|label| ("require", label.as_str())));
        task.policy = PolicySpec::parse(pairs).map_err(usage)?;
    }
    Ok(jobs)
}

fn unknown_zone(name: &str) -> CliError {
    CliError::Usage(format!(
        "--tz: {name:?} is not a known time zone; expected an IANA name such as Europe/Zurich"
    ))
}

/// Makes timers of the crontabs of a machine with systemd-cron.
const SYSTEMD_CRON: &str = "/usr/lib/systemd/system-generators/systemd-crontab-generator";

/// Returns the cron that this system has, by its name.
fn cron_of_this_machine() -> Result<Dialect, CliError> {
    if Path::new(SYSTEMD_CRON).exists() {
        let what = "--from: systemd-cron reads the crontabs of this machine, and starts some jobs at other times than any cron; see what it \
                    does with `systemctl list-timers`, or use --from debian for what the lines mean to Debian's cron";
        return Err(CliError::Usage(what.to_owned()));
    }
    let release = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    let lines = release
        .lines()
        .filter_map(|line| line.strip_prefix("ID=").or(line.strip_prefix("ID_LIKE=")));
    for word in lines.flat_map(|line| line.trim_matches('"').split(' ')) {
        match word {
            "debian" | "ubuntu" => return Ok(Dialect::Debian),
            "alpine" => return Ok(Dialect::Busybox),
            "fedora" | "rhel" | "centos" | "suse" | "opensuse" | "arch" => return Ok(Dialect::Cronie),
            _ => {}
        }
    }
    let what = "--from: which cron reads the crontabs? This system is unknown; expected debian, cronie or busybox";
    Err(CliError::Usage(what.to_owned()))
}

fn zone_of_this_machine() -> Result<String, CliError> {
    let zone = jiff::tz::TimeZone::system();
    match zone.iana_name() {
        // Without a setting, the machine has UTC.
        _ if zone.is_unknown() => Ok("UTC".to_owned()),
        Some("Etc/UTC") => Ok("UTC".to_owned()),
        Some(name) => Ok(name.to_owned()),
        None => Err(CliError::Usage(
            "--tz: the time zone of this machine has no name; give one, for example UTC".to_owned(),
        )),
    }
}

/// Writes the plan for people.
fn plan(jobs: &[Job]) -> String {
    let mut table = Table::new(&["TASK", "SCHEDULE", "NEXT THERE", "NEXT HERE"]);
    let mut details = String::new();
    for job in jobs {
        let Some(task) = &job.task else { continue };
        let zone = task.time_zone().unwrap_or_default();
        let here = if job.here == job.there {
            "the same".to_owned()
        } else {
            times(&job.here, zone)
        };
        let there = if job.there.is_empty() {
            "unknown".to_owned()
        } else {
            times(&job.there, zone)
        };
        table.row([job.name.clone(), job.words.clone(), there, here]);
        let long = (job.words.chars().count() > WORDS_MAX).then(|| format!("runs {}", job.words));
        let left_out = (!job.left_out.is_empty()).then(|| format!("not carried over: {}", job.left_out.join("; ")));
        let lines: Vec<String> = long
            .into_iter()
            .chain(job.differences.clone())
            .chain(left_out)
            .collect();
        if !lines.is_empty() {
            // Writing into a String cannot fail.
            let _ = write!(details, "\n{} ({})\n  {}\n", job.name, job.source, lines.join("\n  "));
        }
    }
    let without = jobs.iter().filter(|job| job.task.is_none());
    let without: Vec<String> = without
        .map(|job| format!("  {} ({}): {}\n", job.name, job.source, job.left_out.join("; ")))
        .collect();
    let head = if without.is_empty() { "" } else { "\nNot imported:\n" };
    let mut tasks = jobs.iter().filter_map(|job| job.task.as_ref());
    let once = match tasks.any(|task| task.policy.get("delivery") == Some("at-most-once")) {
        true => "\nAs there, each occurrence starts at most once.\n",
        false => "",
    };
    format!("{}{once}{details}{head}{}", table.render(), without.concat())
}

/// Writes instants on the clock of a zone; only the first one has the year.
fn times(times: &[Timestamp], zone: &str) -> String {
    let clock = |at: &Timestamp| {
        let text = on_the_clock(*at, zone);
        // Without the weekday and the zone.
        text.split(' ').skip(1).take(2).collect::<Vec<_>>().join(" ")
    };
    let texts: Vec<String> = times.iter().map(clock).collect();
    let short = texts
        .iter()
        .enumerate()
        .map(|(number, text)| if number == 0 { text } else { &text[5..] });
    short.collect::<Vec<&str>>().join(", ")
}

/// Output of `next --from`.
#[derive(Serialize)]
struct Explained {
    /// Meaning of the expression.
    meaning: String,
    /// The same schedule as a task has it.
    schedule: String,
    /// The next runs there.
    there: Vec<Instant>,
    /// The next runs here.
    here: Vec<Instant>,
    differences: Vec<String>,
}

/// Explains one expression of another system.
pub(super) fn expression(format: Format, from: &str, args: &Next) -> Result<(), CliError> {
    let zones = SystemZones::open();
    let tz = args.schedule.0.text(name::SCHEDULE_TZ);
    let zone = tz.unwrap_or("UTC");
    if zones.zone(zone).is_none() {
        return Err(unknown_zone(zone));
    }
    let after = match &args.after {
        Some(after) => instant("--after", after, tz)?,
        None => now(),
    };
    let context = Context {
        zones: &zones,
        zone,
        now: after,
    };
    let text = args.expression.as_deref().unwrap_or_default();
    let dialect: Dialect = from.parse().map_err(CliError::Usage)?;
    let read = sched_import::translate_expression(dialect, text, &context).map_err(|problem| {
        let what = match problem {
            TranslationError::Refused(_) => "is refused there: ",
            TranslationError::Unsupported(_) => "cannot be carried over: ",
            TranslationError::Never => "",
        };
        CliError::Usage(format!("{text:?} {what}{problem}"))
    })?;
    let texts = |times: Vec<Timestamp>| times.into_iter().map(Instant).collect();
    let count = args.count as usize;
    let explained = Explained {
        meaning: read.words.clone(),
        schedule: read.schedule.to_string(),
        there: texts(read.next_runs_in_source(after, count)),
        here: texts(read.next_runs_after_import(after, count)),
        differences: read.differences(after),
    };
    output::data(format, &explained, |explained| explained.table(format, zone))
}

impl Explained {
    fn table(&self, format: Format, zone: &str) -> String {
        let difference = |text: &String| match format {
            Format::Wide => format!("{text}\n"),
            _ => format!("{}\n", in_text(text, zone)),
        };
        let there = if self.there == self.here {
            String::new()
        } else {
            format!("there:\n{}", lines(&self.there, format, zone))
        };
        let here = if there.is_empty() { "" } else { "here:\n" };
        format!(
            "{}\nhere: {}\n{there}{here}{}{}",
            self.meaning,
            self.schedule,
            lines(&self.here, format, zone),
            self.differences.iter().map(difference).collect::<String>()
        )
    }
}
