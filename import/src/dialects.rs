//! The expressions of each system, read by its own rules.

pub(crate) mod apscheduler;
mod javascript;
mod jvm;
mod python;
mod robfig;
mod ruby_and_php;
pub(crate) mod systemd;
mod unix;

use crate::expression::{Context, Translation, TranslationError};

/// Whether a field is a plain wildcard.
fn is_wildcard(text: &str) -> bool {
    matches!(text, "*" | "?")
}

/// Returns the name or range of names at the start of an item: `MON-FRI` of `MON-FRI/2`, and `MON-` of `MON-5`.
fn leading_names(item: &str) -> &str {
    let is_letter = |c: char| c.is_ascii_alphabetic();
    let rest = item.trim_start_matches(is_letter);
    let rest = rest.strip_prefix('-').map_or(rest, |last| last.trim_start_matches(is_letter));
    &item[..item.len() - rest.len()]
}

/// Returns the fields of an expression, if there are as many as the system wants.
fn split_fields<const N: usize>(text: &str) -> Result<[&str; N], TranslationError> {
    let fields: Vec<&str> = text.split_ascii_whitespace().collect();
    let found = fields.len();
    fields.try_into().map_err(|_| {
        let what = match text.strip_prefix('@') {
            Some(_) => format!("{text:?} is not a word that it knows"),
            None => format!("{found} fields; expected {N}"),
        };
        TranslationError::Refused(what)
    })
}

/// A scheduler, or a library, whose expressions can be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Dialect {
    /// Vixie cron of Debian and Ubuntu.
    Debian,
    /// The cron of Fedora, Red Hat, SUSE and Arch.
    Cronie,
    /// The cron of Alpine and other small systems.
    Busybox,
    /// `OnCalendar` of a timer.
    Systemd,
    /// The schedule of a CronJob; also robfig/cron.
    Kubernetes,
    /// The schedule of a job.
    Dkron,
    /// Quartz for Java.
    Quartz,
    /// `@Scheduled(cron = …)` of Spring.
    Spring,
    /// `CronTrigger.from_crontab` of APScheduler.
    Apscheduler,
    /// `crontab(…)` of Celery beat.
    Celery,
    /// croniter for Python, as used by Airflow.
    Croniter,
    /// dragonmantank/cron-expression for PHP, as used by Laravel.
    Php,
    /// fugit for Ruby, as used by rufus-scheduler and sidekiq-cron.
    Fugit,
    /// cron-parser for JavaScript, as used by BullMQ.
    CronParser,
    /// The package `cron` for JavaScript, as used by NestJS.
    NpmCron,
    /// croner for JavaScript.
    Croner,
    /// node-cron for JavaScript.
    NodeCron,
}

impl Dialect {
    /// All of them, with the words of the command line.
    pub const ALL: [(Dialect, &str); 17] = [
        (Dialect::Debian, "debian"),
        (Dialect::Cronie, "cronie"),
        (Dialect::Busybox, "busybox"),
        (Dialect::Systemd, "systemd"),
        (Dialect::Kubernetes, "kubernetes"),
        (Dialect::Dkron, "dkron"),
        (Dialect::Quartz, "quartz"),
        (Dialect::Spring, "spring"),
        (Dialect::Apscheduler, "apscheduler"),
        (Dialect::Celery, "celery"),
        (Dialect::Croniter, "croniter"),
        (Dialect::Php, "php"),
        (Dialect::Fugit, "fugit"),
        (Dialect::CronParser, "cron-parser"),
        (Dialect::NpmCron, "npm-cron"),
        (Dialect::Croner, "croner"),
        (Dialect::NodeCron, "node-cron"),
    ];

    /// Reads an expression as this system reads it.
    pub(crate) fn read(self, text: &str, context: &Context<'_>) -> Result<Translation, TranslationError> {
        let text = text.trim();
        match self {
            Dialect::Debian | Dialect::Cronie => unix::translate_vixie(text, self == Dialect::Debian),
            Dialect::Busybox => unix::translate_busybox(text),
            Dialect::Systemd => systemd::translate_on_calendar(text, context),
            Dialect::Kubernetes | Dialect::Dkron => robfig::translate(text, self == Dialect::Dkron, context),
            Dialect::Quartz => jvm::translate_quartz(text),
            Dialect::Spring => jvm::translate_spring(text),
            Dialect::Apscheduler => python::translate_apscheduler(text),
            Dialect::Celery => python::translate_celery(text),
            Dialect::Croniter => python::translate_croniter(text),
            Dialect::Php => ruby_and_php::translate_php(text, context),
            Dialect::Fugit => ruby_and_php::translate_fugit(text, context),
            Dialect::CronParser => javascript::translate_cron_parser(text),
            Dialect::NpmCron => javascript::translate_npm_cron(text, context),
            Dialect::Croner => javascript::translate_croner(text),
            Dialect::NodeCron => javascript::translate_node_cron(text, context),
        }
    }
}

impl std::str::FromStr for Dialect {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|(_, word)| *word == text);
        found.map(|(dialect, _)| dialect).ok_or_else(|| {
            let words = Self::ALL.map(|(_, word)| word).join(", ");
            format!("{text:?} is not a known system; expected one of {words}")
        })
    }
}
