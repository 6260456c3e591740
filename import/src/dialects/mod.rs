//! Parses the schedule expressions of other systems, each by its own rules.
//!
//! The same five fields mean different times in different systems, so each dialect has its own
//! parser, which copies the quirks of the original. The result is a schedule in our own (native)
//! syntax. Commands and policies are left to the importers.

mod javascript;
mod python;
mod robfig;
pub(crate) mod systemd;
mod unix;

use crate::error::TranslationError;
use crate::expression::{Context, Expression};

/// A scheduler or library whose schedule expressions the importer can parse.
#[derive(Clone, Copy, PartialEq, Eq, Debug, strum::EnumString, strum::VariantNames)]
#[strum(serialize_all = "kebab-case")]
pub enum Dialect {
    /// Vixie cron of Debian and Ubuntu.
    Debian,
    /// The cron of Fedora, Red Hat, SUSE and Arch.
    Cronie,
    /// The cron of Alpine and other small systems.
    Busybox,
    /// The `OnCalendar` setting of a systemd timer.
    Systemd,
    /// The schedule of a Kubernetes CronJob, or an expression for the Go library robfig/cron.
    Kubernetes,
    /// `CronTrigger.from_crontab` of APScheduler.
    Apscheduler,
    /// `crontab(…)` of Celery beat.
    Celery,
    /// croniter for Python, as used by Airflow.
    Croniter,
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
    /// The names of all dialects on the command line.
    pub const NAMES: &[&str] = <Self as strum::VariantNames>::VARIANTS;
}

/// Translates a schedule expression from another system, following that system's rules.
///
/// # Errors
/// Fails if that system would reject the expression or never run it, or if our schedules cannot
/// express it.
pub fn translate_expression(
    dialect: Dialect,
    text: &str,
    context: &Context<'_>,
) -> Result<Expression, TranslationError> {
    let text = text.trim();
    // Allow only one time zone prefix. This also limits recursion, because the parsers call
    // themselves on the text after a prefix.
    if text.matches("TZ=").count() > 1 {
        return Err(TranslationError::Refused("it has more than one time zone".to_owned()));
    }

    let translation = match dialect {
        Dialect::Debian | Dialect::Cronie => {
            unix::translate_vixie(text, dialect == Dialect::Debian)
        }
        Dialect::Busybox => unix::translate_busybox(text),
        Dialect::Systemd => systemd::translate_on_calendar(text, context),
        Dialect::Kubernetes => return robfig::translate(text, context),
        Dialect::Apscheduler => python::translate_apscheduler(text),
        Dialect::Celery => python::translate_celery(text),
        Dialect::Croniter => python::translate_croniter(text),
        Dialect::CronParser => javascript::translate_cron_parser(text),
        Dialect::NpmCron => javascript::translate_npm_cron(text, context),
        Dialect::Croner => javascript::translate_croner(text),
        Dialect::NodeCron => javascript::translate_node_cron(text, context),
    }?;

    Expression::new(&[translation], context)
}
