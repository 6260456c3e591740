//! Access control: logins, tokens, rules of namespaces, secrets, cluster keys and the audit log.

use std::num::NonZeroU32;
use std::path::PathBuf;

use clap::builder::PossibleValuesParser;
use clap::{Args, Subcommand, ValueEnum};
use sched_core::access::ACTION_KINDS;
use sched_document::request::InstantOrAge;

use super::TimeZoneArgs;
use crate::flags::parse_integer;

#[derive(Args, Debug)]
#[command(after_help = "An admin creates the one-time token with `schedcli token create`. It is \
                        read from the terminal, or from standard input, and exchanged for a \
                        personal one, which is stored in ~/.config/sched/contexts.toml.\n\n\
                        Examples:\n  schedcli login node1.example.org\n  schedcli login \
                        --data-dir /var/lib/sched")]
pub(crate) struct Login {
    /// Addresses of nodes, separated by commas
    #[arg(value_name = "HOST:PORT", value_delimiter = ',', required_unless_present = "data_dir")]
    pub(crate) hosts: Vec<String>,
    /// Log in as an admin without a token, using the cluster key from a node's data folder
    #[arg(long, value_name = "FOLDER")]
    pub(crate) data_dir: Option<PathBuf>,
    /// With --data-dir: your name in the audit log [default: your user name]
    #[arg(long, requires = "data_dir")]
    pub(crate) name: Option<String>,
}

#[derive(Subcommand, Debug)]
pub(crate) enum ContextVerb {
    /// List the clusters that you have logged in to
    List,
    /// Use this cluster from now on
    #[command(after_help = "Example:\n  schedcli context use shop")]
    Use {
        /// The context
        name: String,
    },
    /// Forget a cluster, and your token for it
    #[command(after_help = "Example:\n  schedcli context remove shop")]
    Remove {
        /// The context
        name: String,
    },
}

#[derive(Subcommand, Debug)]
pub(crate) enum TokenVerb {
    /// Create a token, and print the command that its user has to type
    Create(Box<CreateToken>),
    /// List the tokens
    List,
    /// Revoke tokens, so that calls that use them no longer have any effect
    Revoke(RevokeToken),
}

#[derive(Args, Debug)]
#[command(after_help = "The token is shown once. The token of a user or a node works once, \
                        within an hour.\n\n\
                        Examples:\n  schedcli token create ann --role submitter -n shop\n  \
                        schedcli token create support --role runner --tasks reindex\n  schedcli \
                        token create ci --role submitter -n shop --program\n  schedcli token \
                        create images --role worker --queues images,thumbnails\n  schedcli token \
                        create n4 --role node")]
pub(crate) struct CreateToken {
    /// Name of the token's user
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) grant: Grant,
    /// Allow a worker with this token to serve only these queues
    #[arg(long, value_name = "Q,…", value_delimiter = ',')]
    pub(crate) queues: Vec<String>,
    /// Allow a worker to have only these labels: gpu allows any value, zone=eu only this value
    #[arg(long, value_name = "K[=V],…", value_delimiter = ',')]
    pub(crate) labels: Vec<String>,
    /// Allow only worker names that begin with one of these prefixes
    #[arg(long, value_name = "PREFIX,…", value_delimiter = ',')]
    pub(crate) workers: Vec<String>,
    /// Lifetime of the token after the login, or never for no expiry [default: 90d; for apps and
    /// workers never; for nodes 1h]
    #[arg(long, value_name = "D|never")]
    pub(crate) expires: Option<String>,
    /// Maximum number of requests per second [default: no limit]
    #[arg(long, value_name = "N", value_parser = parse_integer::<NonZeroU32>)]
    pub(crate) rate: Option<NonZeroU32>,
    /// Print a token that a program can use without logging in, for example in SCHED_TOKEN
    #[arg(long)]
    pub(crate) program: bool,
}

#[derive(Args, Debug)]
pub(crate) struct Grant {
    /// The role; it applies to the namespaces given with -n NS,… or by default to all
    #[arg(long)]
    pub(crate) role: RoleArg,
    /// Let a runner see and run only these tasks; their namespace is `default` unless you give
    /// another
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    pub(crate) tasks: Vec<String>,
}

/// A role. See [`sched_core::access::Role`].
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RoleArg {
    /// See tasks and runs
    Viewer,
    /// Like viewer, but may also start, retry and cancel runs
    Runner,
    /// Everything that runner may do, plus creating and changing tasks
    Submitter,
    /// Do everything a submitter can, and manage secrets, workers and the scheduler
    Operator,
    /// Everything
    Admin,
    /// Connect as a worker
    Worker,
    /// Submit tasks and connect as a worker
    App,
    /// Join the cluster as a node
    Node,
}

#[derive(Args, Debug)]
#[command(
    after_help = "Tasks that it created keep running.\n\nExample:\n  schedcli token revoke 7"
)]
pub(crate) struct RevokeToken {
    /// Token ids, as `schedcli token list` shows them
    #[arg(value_name = "ID", required_unless_present = "name", value_parser = parse_integer::<u64>)]
    pub(crate) ids: Vec<u64>,
    /// Revoke all tokens with this name; a person's name is PROVIDER:ADDRESS or PROVIDER:SUBJECT
    #[arg(long, conflicts_with = "ids")]
    pub(crate) name: Option<String>,
}

#[derive(Subcommand, Debug)]
pub(crate) enum NamespaceVerb {
    /// Set rules of a namespace; omitted rules keep their values
    Set(Box<SetNamespace>),
    /// List the namespaces that have their own rules; other namespaces inherit the rules of
    /// `default`, except its allowed users
    List,
    /// Delete the rules of namespaces, so that the rules of `default` apply; the tasks are kept
    #[command(after_help = "Example:\n  schedcli namespace delete shop")]
    Delete {
        /// The namespaces
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
    },
}

/// The flags of `namespace set`, of which at least one is required.
const RULE_FLAGS: [&str; 9] = [
    "actions",
    "users",
    "http",
    "mail_domains",
    "images",
    "tasks_max",
    "running_max",
    "backlog_max",
    "notify",
];

#[derive(Args, Debug)]
#[command(
    group(clap::ArgGroup::new("rule").multiple(true).required(true).args(RULE_FLAGS)),
    after_help = "Lists also take the words any and none. New tasks must follow the rules, and \
                  so must each run of the old ones.\n\n\
                  Example:\n  schedcli namespace set shop --actions http,worker --http public"
)]
pub(crate) struct SetNamespace {
    /// The namespace
    pub(crate) name: String,
    /// Allowed kinds of actions; "worker" means a job that a program takes from a queue
    #[arg(long, value_name = "KIND,…", value_delimiter = ',', value_parser = action_kind_parser())]
    pub(crate) actions: Vec<String>,
    /// Users that commands may run as; the value "any" does not include root
    #[arg(long, value_name = "USER,…", value_delimiter = ',')]
    pub(crate) users: Vec<String>,
    /// Addresses that http tasks and webhooks may reach: public, private, none, and ranges,
    /// separated by commas; the value "default" means private if commands are allowed, and public
    /// otherwise
    #[arg(long, value_name = "RANGE,…")]
    pub(crate) http: Option<String>,
    /// Domains to which mails may go
    #[arg(long, value_name = "DOMAIN,…", value_delimiter = ',')]
    pub(crate) mail_domains: Vec<String>,
    /// Allowed images of containers and Kubernetes Jobs: an image with its tag, a repository with
    /// all tags, or everything below a path that ends with a slash
    #[arg(long, value_name = "IMAGE,…", value_delimiter = ',')]
    pub(crate) images: Vec<String>,
    /// Maximum number of tasks, or none for no limit; an ended task counts only if it has a name
    /// and is not dequeued
    #[arg(long, value_name = "N|none")]
    pub(crate) tasks_max: Option<String>,
    /// Maximum number of runs that occupy a worker slot, or none for no limit; further runs wait
    #[arg(long, value_name = "N|none")]
    pub(crate) running_max: Option<String>,
    /// Quota for tasks, unfinished runs and failed calls, such as 2G; further work is refused
    #[arg(long, value_name = "SIZE|default")]
    pub(crate) backlog_max: Option<String>,
    /// Default channels to notify of task problems; the value "none" selects the cluster's channels
    #[arg(long, value_name = "CHANNEL,…", value_delimiter = ',')]
    pub(crate) notify: Vec<String>,
}

fn action_kind_parser() -> PossibleValuesParser {
    PossibleValuesParser::new(ACTION_KINDS.into_iter().chain(["any", "none"]))
}

#[derive(Subcommand, Debug)]
pub(crate) enum SecretVerb {
    /// Set a secret, or give it a new value
    Set(SetSecret),
    /// List the secrets, without their values
    List,
    /// Delete secrets; tasks that need them fail from now on
    #[command(after_help = "Example:\n  schedcli secret delete db-password")]
    Delete {
        /// The secrets
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
    },
}

#[derive(Args, Debug)]
#[command(after_help = "Asks for the value, or reads it from standard input. A newline at the \
                        end of a text is left out. Tasks refer to the secret by its name: \
                        --secret-env, --secret-header, --secret-input. Users who may run \
                        commands in the namespace can read its value.\n\n\
                        Examples:\n  schedcli secret set db-password\n  schedcli secret set api \
                        --hosts api.example.org < api.key")]
pub(crate) struct SetSecret {
    /// The secret's name
    pub(crate) name: String,
    /// Hosts to which http tasks may send the secret; "any" allows all hosts [default: unchanged;
    /// any for a new secret]
    #[arg(long, value_name = "HOST,…", value_delimiter = ',')]
    pub(crate) hosts: Vec<String>,
}

#[derive(Args, Debug)]
#[command(after_help = "Clients and copies of the old key keep working, unless --now is \
                        given.\n\n\
                        Example:\n  schedcli cluster rotate-key")]
pub(crate) struct RotateClusterKeyArgs {
    /// Invalidate all older keys at once, for example if a key was stolen; then every client needs
    /// the new fingerprint
    #[arg(long)]
    pub(crate) now: bool,
    /// With --now: also revoke all tokens except your own, because whoever stole the key may have
    /// created tokens
    #[arg(long, requires = "now")]
    pub(crate) revoke_tokens: bool,
    /// With --now: do not ask for confirmation
    #[arg(long, short, requires = "now")]
    pub(crate) yes: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "Lines are kept for 400 days. With -o json, each has the hash of the one \
                        before it in its part.\n\n\
                        Example:\n  schedcli audit --since 2027-03-01T00:00:00Z --limit 0 -o json")]
pub(crate) struct Audit {
    /// Only lines since this time; a duration means that long ago
    #[arg(long, value_name = "T", default_value = "24h")]
    pub(crate) since: Option<InstantOrAge>,
    #[command(flatten)]
    pub(crate) zone: TimeZoneArgs,
    /// Maximum number of lines; 0 means no limit
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = parse_integer::<u32>)]
    pub(crate) limit: u32,
}
