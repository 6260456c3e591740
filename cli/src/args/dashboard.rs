//! The dashboard, in a browser and in the terminal.

use super::access::RoleArg;
use crate::flags::parse_integer;
use clap::Args;

#[derive(Args, Debug)]
#[command(
    after_help = "The link works once, and only for a browser on this machine. It uses your own token.\n\n\
                  If the dashboard has an address of its own (schednode run --tls-cert), browsers log in there: `--print` prints a token \
                  for that.\n\n\
                  Examples:\n  \
                  schedcli ui\n  \
                  schedcli ui --print --name ann --role operator"
)]
pub(crate) struct DashboardArgs {
    /// Print a one-time token for a browser on another machine, and exit; only for admins
    #[arg(long)]
    pub(crate) print: bool,
    /// With --print: name of the token's user, for the audit log
    #[arg(long, value_name = "NAME", requires = "print", default_value = "dashboard")]
    pub(crate) name: String,
    /// With --print: role of the token
    #[arg(long, value_enum, value_name = "ROLE", requires = "print", default_value = "viewer")]
    pub(crate) role: RoleArg,
    /// Port on this machine; 0 takes a free one
    #[arg(long, value_name = "N", default_value = "0", value_parser = parse_integer::<u16>, conflicts_with = "print")]
    pub(crate) port: u16,
    /// Do not start a browser
    #[arg(long, conflicts_with = "print")]
    pub(crate) no_open: bool,
}

#[derive(Args, Debug)]
#[command(
    after_help = "Keys: arrows or j k select, Enter shows the output, r retries, c cancels, p pauses or resumes, q quits.\n\n\
                        Example:\n  schedcli top"
)]
pub(crate) struct TopCommandArgs {
    /// Time between updates
    #[arg(long, value_name = "D", default_value = "2s")]
    pub(crate) every: String,
}
