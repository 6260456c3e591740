//! Limits that the state machine enforces, each with its reason.
//!
//! Every replica applies entries one at a time, so a single unbounded command would stall the cluster. The limits are constants, not
//! settings of a node, because all replicas must decide alike.

/// Longest task, namespace, label, worker or owner name in bytes: fits easily into an index key.
pub const NAME_BYTES_MAX: usize = 256;
/// Labels of one task: each costs an index entry.
pub const LABELS_MAX: usize = 32;
/// Longest description or pause note in bytes.
pub const TEXT_BYTES_MAX: usize = 4 * 1024;
/// Largest action (argv, environment, body together) in bytes: it is replicated to every node.
pub const PAYLOAD_BYTES_MAX: usize = 64 * 1024;
/// Output tail that is stored with a run's result, in bytes.
pub const OUTPUT_TAIL_BYTES_MAX: usize = 16 * 1024;
/// Largest result of a run in bytes: it is replicated to every node.
pub const RESULT_BYTES_MAX: usize = 16 * 1024;
/// Results that one run gets as inputs, in bytes: they are stored with it, and sent with each attempt.
pub const INPUTS_BYTES_MAX: usize = 64 * 1024;
/// Queues that one worker serves.
pub const WORKER_QUEUES_MAX: usize = 32;
/// Commands in one log entry: bounds the time of one `apply`.
pub const ENTRY_COMMANDS_MAX: usize = 1024;
/// Bytes of commands in one log entry: well below the peers' message limit.
pub const ENTRY_BYTES_MAX: usize = 1024 * 1024;
/// Largest encoded record or entry that is decoded. One command may exceed the entry target, but not this.
pub const RECORD_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Items of one `Fire`, `Assign`, `Due`, `Drain` or `Retain`: bounds one round of a leader duty.
pub const ITEMS_PER_COMMAND_MAX: usize = 512;
/// Changes of the tables after which a command with many items, or `SessionExpire`, leaves its other items to the next round: one item can
/// change thousands of records.
pub const CHANGES_PER_COMMAND_MAX: usize = 20_000;
/// Changes of the tables after which an entry rejects further requests, which clients then repeat, and results of attempts, which the
/// leader then proposes again. Only entries whose commands change a hundred records each reach it.
pub const ENTRY_CHANGES_MAX: usize = 100_000;
/// Bytes of a record that count as one more change, so that the limits of changes also bound memory: to about 20 MB and 100 MB.
pub const BYTES_PER_CHANGE: usize = 1024;
/// Runs of one task that one `Fire` may create.
pub const RUNS_PER_TASK_FIRING_MAX: usize = 64;
/// Runs of one session that one `SessionExpire` or `SessionClose` looks at.
pub const RUNS_PER_SESSION_EXPIRY_MAX: usize = 512;
/// Live runs of one task, deferred ones included. Further occurrences are skipped, with a ledger line. Runs of backfills count apart.
pub const LIVE_RUNS_MAX: usize = 1000;
/// Children of one run: one command creates them all.
pub const CHILDREN_MAX: usize = 1000;
/// Children of one task that have not ended: one command pauses or cancels them all.
pub const UNFINISHED_CHILDREN_MAX: usize = 4000;
/// Output tail that is stored with a finished child, in bytes: a run can have a thousand of them.
pub const CHILD_OUTPUT_TAIL_BYTES_MAX: usize = 1024;
/// How long the cluster remembers a worker without a session: longer than most repairs take.
pub const ABSENT_WORKER_AGE_MS_MAX: i64 = 7 * 86_400_000;
/// Workers without a session that the cluster remembers of one token: few enough that one token cannot push a run over the limit of
/// children.
pub const ABSENT_WORKERS_PER_TOKEN_MAX: usize = CHILDREN_MAX / 2;
/// How long replies to requests of the client library are remembered.
pub const REQUEST_TTL_MS: i64 = 10 * 60 * 1000;
/// How long replies under a caller's key are remembered.
pub const CALLER_KEY_TTL_MS: i64 = 24 * 60 * 60 * 1000;
/// Remembered replies to the client library: more than a cluster can give in that time. At the limit, calls are rejected with a retry
/// delay; no reply is forgotten early.
pub const STORED_REPLIES_MAX: u64 = 100_000_000;
/// Default number of callers' keys that each namespace may have: 115 a second, at about 150 bytes each.
pub const REQUEST_KEYS_DEFAULT: u64 = 10_000_000;
/// Tokens one session may report as held when it opens.
pub const SESSION_ATTEMPT_TOKENS_MAX: usize = 10_000;
/// Slots one worker may offer.
pub const WORKER_SLOTS_MAX: u32 = 10_000;
/// Runs that one worker may prefetch.
pub const WORKER_PREFETCH_MAX: u32 = 1000;
/// Default number of ended tasks kept in the cluster: at some kilobytes each, a few gigabytes on every node.
pub const ENDED_TASKS_DEFAULT: u64 = 1_000_000;
/// Ended runs of one task that one step deletes to keep to its retention count: normally one, more only after a policy change.
pub const PRUNED_RUNS_MAX: u32 = 64;
/// Tasks visited to look for a dependency cycle.
pub const CYCLE_SEARCH_MAX: usize = 1000;
/// LOST runs of one task: beyond this, the oldest counts as failed.
pub const LOST_RUNS_MAX: usize = 1000;
/// Openings listed in one `SessionOpen`: the unanswered ones and the current one.
pub const SESSION_OPENINGS_MAX: usize = 64;
/// Lost workers after which a run fails as `worker_lost`, so that one bad task cannot take down worker after worker.
pub const WORKER_LOSSES_MAX: u32 = 5;
/// Lost workers after which a run is a [suspect](crate::run::queue::Isolation). After one loss, all runs of a dead machine must restart at once.
pub const SUSPECT_LOSSES_MIN: u32 = 2;
/// Age up to which an occurrence that came due without a leader is late, not missed.
pub const MISSED_THRESHOLD_MS: i64 = 15_000;
/// Longest wait within a burst that does not count as lateness. Beyond it the cluster is overloaded, and the missed-run policies reduce the
/// load.
pub const BACKLOG_WAIT_MS_MAX: i64 = 15 * 60 * 1000;
/// Attempts stored in full in a run's record; older ones are only counted.
pub const ATTEMPTS_KEPT_MAX: usize = 8;
/// Blocked runs that one change admits to a group: normally one, more when limits differ or are raised, or runs have no worker.
pub const UNBLOCKED_RUNS_MAX: usize = 1000;
/// Sessions searched for the worker of a run in a group. In a larger cluster, the run counts as having one.
pub const GROUP_WORKER_SEARCH_MAX: usize = 1000;
/// Largest limit of a group.
pub const GROUP_LIMIT_MAX: u32 = 100_000;
/// Tasks that one task may wait for.
pub const UPSTREAMS_MAX: usize = 100;
/// Tasks that one task may need: each costs every run an index entry and a search.
pub const NEEDS_MAX: usize = 16;
/// Tasks that may wait for one task: all are released in one step.
pub const DEPENDENTS_MAX: u32 = 1000;
/// Ended upstream runs that may wait for a run of one downstream task: enough for a whole backfill. Further ones get a ledger line.
pub const RUNS_TO_FOLLOW_MAX: u64 = BACKFILL_MAX as u64;
/// Occurrences that one backfill creates.
pub const BACKFILL_MAX: usize = 1000;
/// Ledger lines kept per task, in addition to its runs.
pub const LEDGER_LINES_MAX: u64 = 100;
/// Earlier definitions kept per task: one reply lists them all.
pub const REVISIONS_MAX: u64 = 20;
/// Total size of a task's earlier definitions in bytes: a few of the largest. The newest is kept whatever its size.
pub const REVISIONS_BYTES_MAX: usize = 256 * 1024;
/// Age after which the outcome of an occurrence may be deleted: a year, plus time to review it.
pub const OUTCOME_AGE_MS_MAX: i64 = 400 * 86_400_000;
/// Spans in one record of outcomes, which the end of each run writes again. A record with more is split in halves.
pub const OUTCOME_SPANS_PER_RECORD_MAX: usize = 64;
/// Records of outcomes of one task: enough for a new span in each minute of 400 days. Beyond it, the oldest are deleted.
pub const OUTCOME_RECORDS_MAX: u32 = 20_000;
/// How long newer runs do not displace a retried run that has ended: time to read its result. Retention reads it again meanwhile.
pub const RETRIED_RUN_KEPT_MS: i64 = 60 * 60 * 1000;
/// Parameters of a manual trigger.
pub const TRIGGER_PARAMS_MAX: usize = 32;
/// Names and values of a trigger's parameters in bytes: one step copies them to all downstream tasks.
pub const TRIGGER_PARAMS_BYTES_MAX: usize = 16 * 1024;
/// Longest duration in a policy: ten years.
pub const DURATION_MS_MAX: u64 = 10 * 366 * 24 * 60 * 60 * 1000;
/// Ended runs of one kind that a task may keep.
pub const KEPT_RUNS_MAX: u32 = 100_000;
/// Tries of one run.
pub const TRIES_MAX: u32 = 1000;
/// Recipients of one mail, copies included: mail relays commonly accept 100.
pub const MAIL_RECIPIENTS_MAX: usize = 100;
/// Longest mail address in bytes, from SMTP.
pub const MAIL_ADDRESS_BYTES_MAX: usize = 254;
/// Longest mail subject in bytes: the longest line of a mail.
pub const MAIL_SUBJECT_BYTES_MAX: usize = 998;
/// Longest regular expression for a response body, in bytes.
pub const EXPECT_REGEX_BYTES_MAX: usize = 1024;
/// Response headers that one HTTP action can require.
pub const EXPECT_HEADERS_MAX: usize = 16;
/// Longest user name in bytes: the limit of the operating systems.
pub const USER_NAME_BYTES_MAX: usize = 32;
/// Smallest memory limit of a process, in bytes of address space: with less, not even a shell loads.
pub const PROCESS_MEMORY_BYTES_MIN: u64 = 1024 * 1024;
/// Smallest open-file limit of a process: stdin, stdout, stderr, and one to load the program.
pub const PROCESS_FILES_MIN: u32 = 4;
/// Volumes of one container.
pub const VOLUMES_MAX: usize = 32;
/// Smallest memory limit of a container in bytes: Docker's minimum.
pub const CONTAINER_MEMORY_BYTES_MIN: u64 = 6 * 1024 * 1024;
/// Smallest processor limit of a container in thousandths of a processor: Docker's minimum.
pub const CONTAINER_MILLICPUS_MIN: u32 = 10;
/// Snoozes in one round of tries, whatever the policy allows: an executor that always asks for a snooze does not run for ever.
pub const SNOOZES_MAX: u32 = 10_000;
/// Shortest snooze in milliseconds: an executor that asks for no delay must not run in a tight loop.
pub const SNOOZE_MS_MIN: u64 = 1_000;
/// Calendars of one namespace: one reply lists them all.
pub const CALENDARS_MAX: u64 = 100;
/// Calendars of all namespaces: with the most entries in each, some hundred MiB.
pub const CALENDARS_TOTAL_MAX: u64 = 2000;
/// Days and intervals of one calendar, which is one record: enough for one day a week over forty years.
pub const CALENDAR_ENTRIES_MAX: usize = 2000;
/// Entries in each list of a calendar's source: `only`, `except` and `open`.
pub const CALENDAR_SOURCE_FILTERS_MAX: usize = 32;
/// Longest stored reason for which a source could not be read, in characters.
pub const SOURCE_PROBLEM_CHARS_MAX: usize = 500;
/// Calendars of one task: each is checked for each occurrence.
pub const TASK_CALENDARS_MAX: usize = 8;
/// Tasks named in the error when a calendar is in use and cannot be deleted.
pub const CALENDAR_USERS_NAMED_MAX: usize = 5;
/// Receivers that a task, a namespace or the cluster names.
pub const RECEIVERS_MAX: usize = 4;
/// Longest URL of a webhook or of a calendar's source in bytes.
pub const NOTIFY_URL_BYTES_MAX: usize = 1024;
/// Age at which a notification is given up.
pub const NOTICE_AGE_MS_MAX: i64 = 24 * 60 * 60 * 1000;
/// Channels of a cluster: a few for each team.
pub const CHANNELS_MAX: usize = 200;
/// Problems of one kind in one namespace that the leader may open. Those that `apply` opens are bounded by the number of tasks.
pub const PROPOSED_PROBLEMS_MAX: usize = 200;
/// Log entries between two comparisons of the replicas.
pub const COMPARE_INTERVAL_ENTRIES: u64 = 10_000;
/// Comparison points that are remembered, so that a member that lags a little has one in common with the others.
pub const HASH_CHECKPOINTS_KEPT: usize = 4;
/// Time after which a cluster uses the features of a new release by itself, once all members run it.
pub const UPGRADE_AFTER_MS: i64 = 24 * 60 * 60 * 1000;
/// Drained workers, disconnected ones included: far more than are under repair at a time.
pub const DRAINED_WORKERS_MAX: usize = 1000;
/// Access tokens, expired ones included: some ten MiB.
pub const ACCESS_TOKENS_MAX: u64 = 100_000;
/// How long an expired token is kept, so that its user can still learn that it has expired.
pub const EXPIRED_TOKEN_RETENTION_MS: i64 = 30 * 86_400_000;
/// Identity providers. Each has a button on the login page.
pub const PROVIDERS_MAX: usize = 8;
/// Rules of an identity provider. Each sign-on evaluates all of them.
pub const SIGN_ON_RULES_MAX: usize = 200;
/// Claims in one rule of an identity provider.
pub const RULE_CLAIMS_MAX: usize = 8;
/// A sign-on keeps this many of a person's newest tokens, so that nobody can use up the tokens of the cluster.
pub const PERSON_TOKENS_MAX: usize = 10;
/// Lifetime of a login in a browser, and of a sign-on: a working day. A person who has left loses access after it.
pub const SESSION_LIFETIME_MS: u64 = 12 * 60 * 60 * 1000;
/// Time for the pages of an identity provider, and for pasting the command that logs `schedcli` in.
pub const SIGN_ON_STEP_MS_MAX: u64 = 10 * 60 * 1000;
/// Names in one allow list, and ranges of addresses in one rule.
pub const ALLOW_LIST_NAMES_MAX: usize = 100;
/// Namespaces with rules of their own.
pub const NAMESPACES_MAX: u64 = 10_000;
/// Secrets of one namespace: one reply lists them all.
pub const SECRETS_MAX: usize = 1000;
/// Secrets of all namespaces: with the largest values, some hundred MiB.
pub const SECRETS_TOTAL_MAX: u64 = 10_000;
/// Largest encrypted value of a secret in bytes: a chain of certificates with its key.
pub const SECRET_BYTES_MAX: usize = 32 * 1024;
/// Valid cluster keys. Normally there are one or two; a member with a wrong key could add more and more.
pub const CLUSTER_KEYS_MAX: usize = 16;
/// Invalidated cluster keys that are remembered: one for each rotation in an emergency.
pub const INVALID_KEYS_MAX: usize = 1000;
/// Members that can report that they have stored a cluster key: far more than a cluster has.
pub const KEY_HOLDERS_MAX: usize = 100;
/// Lines of each part of the audit log: some hundred MiB.
pub const AUDIT_LINES_MAX: u64 = 1_000_000;
/// Age at which a line of the audit log is deleted: a year, plus time to review it.
pub const AUDIT_AGE_MS_MAX: i64 = 400 * 86_400_000;
/// Records of past minutes that one entry deletes: normally one, more after a time without a leader.
pub const MINUTE_RECORDS_DELETED_PER_ENTRY_MAX: usize = 64;
/// Distinct pairs of caller and call in the refusals of a minute.
pub const REFUSAL_RECORDS_PER_MINUTE_MAX: usize = 100;

/// Maximum number of occurrences that `missed = all` runs at once, regardless of the task's own limit.
pub const CATCH_UP_MAX: u32 = 1000;
