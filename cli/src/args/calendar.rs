//! `calendar` and its verbs.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Subcommand, Debug)]
pub(crate) enum CalendarVerb {
    /// Create a calendar, or replace all of it
    Set(SetCalendarArgs),
    /// Create or replace a calendar from an iCalendar file, and keep it up to date if the file
    /// comes from a URL
    Import(Import),
    /// Show a calendar
    #[command(after_help = "Example:\n  schedcli calendar get holidays")]
    Get {
        /// The calendar
        name: String,
    },
    /// List the calendars of a namespace
    List,
    /// Delete calendars that no task uses
    #[command(after_help = "Example:\n  schedcli calendar delete holidays")]
    Delete {
        /// The calendars
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
    },
}

/// Options shared by the verbs that create or replace a calendar.
#[derive(Args, Debug)]
pub(crate) struct ChangeOptions {
    /// Zone of days and local times, by its IANA name [default: the imported file's zone, or UTC]
    #[arg(long, value_name = "Z")]
    pub(crate) tz: Option<String>,
    /// Free text that describes the calendar
    #[arg(long, value_name = "S", default_value = "", hide_default_value = true)]
    pub(crate) description: String,
}

#[derive(Args, Debug)]
#[command(after_help = "Without days and intervals the calendar closes nothing.\n\n\
                        Examples:\n  schedcli calendar set holidays --tz Europe/Zurich --day \
                        2027-01-01 --day 2027-12-24..2027-12-26\n  schedcli calendar set freeze \
                        --interval 2027-03-01T18:00/2027-03-02T06:00 --tz Europe/Zurich")]
pub(crate) struct SetCalendarArgs {
    /// The calendar's name
    pub(crate) name: String,
    /// A whole local day, or an inclusive range of days; may be repeated
    #[arg(long, value_name = "DAY[..DAY]")]
    pub(crate) day: Vec<String>,
    /// An interval from one instant to another, excluding the end; may be repeated
    #[arg(long, value_name = "T/T")]
    pub(crate) interval: Vec<String>,
    #[command(flatten)]
    pub(crate) change: ChangeOptions,
}

#[derive(Args, Debug)]
#[command(
    after_help = "Events close their time: all-day events whole days, others from start to end. \
                  Events that cannot be read are left out and named. Import a file again before \
                  --until: `schedcli check` warns when a calendar runs out. An address is read \
                  again by the cluster, every day.\n\n\
                  Examples:\n  schedcli calendar import holidays --url \
                  https://example.org/holidays.ics --tz Europe/Zurich\n  schedcli calendar \
                  import holidays public-holidays.ics --tz Europe/Zurich --except 'school \
                  holiday'\n  schedcli calendar import holidays team.ics --only holiday --open \
                  2027-12-24T00:00/2027-12-24T12:00\n  schedcli calendar import \
                  outside-maintenance windows.ics --invert"
)]
pub(crate) struct Import {
    /// The calendar's name
    pub(crate) name: String,
    /// The iCalendar file, - for standard input
    #[arg(required_unless_present = "url")]
    pub(crate) file: Option<PathBuf>,
    /// URL of the file, which the cluster reads now and every day
    #[arg(long, conflicts_with_all = ["file", "from", "until"])]
    pub(crate) url: Option<String>,
    /// Only events with this text in their summary, categories or description; may be repeated
    #[arg(long, value_name = "TEXT")]
    pub(crate) only: Vec<String>,
    /// Ignore events with this text in their summary, categories or description; may be repeated
    #[arg(long, value_name = "TEXT")]
    pub(crate) except: Vec<String>,
    /// Let tasks run on these days or in this interval, whatever the file says; may be repeated
    #[arg(long, value_name = "DAY[..DAY]|T/T")]
    pub(crate) open: Vec<String>,
    /// Let tasks run only during the events, such as maintenance windows or on-call shifts
    #[arg(long)]
    pub(crate) invert: bool,
    /// Reject the file if anything in it cannot be read
    #[arg(long)]
    pub(crate) strict: bool,
    /// Ignore events that end before this instant [default: a year ago]
    #[arg(long, value_name = "T")]
    pub(crate) from: Option<String>,
    /// Expand recurring events up to this instant [default: two years from now]
    #[arg(long, value_name = "T")]
    pub(crate) until: Option<String>,
    #[command(flatten)]
    pub(crate) change: ChangeOptions,
}
