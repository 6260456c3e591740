//! Limits that the state machine enforces, each with its reason.
//!
//! Every replica applies entries one at a time, so a single unbounded command would stall the
//! cluster. The limits are constants, not settings of a node, because all replicas must decide
//! alike.
//!
//! The terms are explained with the code that enforces the limits: calls, lanes and sweeps in
//! [`crate::jobs`], steps and subtasks in [`crate::run::steps`], child runs in
//! [`crate::run::children`], and tries and the ledger in [`crate::task`].

/// Maximum length of a task, namespace, label, worker or owner name, in bytes. A name of this
/// length fits easily into an index key.
pub const NAME_BYTES_MAX: usize = 256;

/// Maximum number of labels per task. Each label costs an index entry.
pub const LABELS_MAX: usize = 32;

/// Longest description or pause note in bytes.
pub const TEXT_BYTES_MAX: usize = 4 * 1024;

/// Maximum length of an error's type, in bytes. It leaves half of [`SUBTASK_ERROR_BYTES_MAX`] to
/// the message.
pub const ERROR_TYPE_BYTES_MAX: usize = 100;

/// Maximum length of an error's place, in bytes: enough for a function, a file name and a line.
pub const ERROR_PLACE_BYTES_MAX: usize = 256;

/// Maximum size of an action (argv, environment and body together), in bytes. The size is limited
/// because the action is replicated to every node.
pub const PAYLOAD_BYTES_MAX: usize = 64 * 1024;

/// Maximum number of bytes from the end of a run's output that are included in the run's result.
pub const OUTPUT_TAIL_BYTES_MAX: usize = 16 * 1024;

/// Maximum size of a run's result, in bytes. The size is limited because the result is replicated
/// to every node.
pub const RESULT_BYTES_MAX: usize = 16 * 1024;

/// Maximum total size of the upstream results that a run gets as inputs, in bytes. The inputs are
/// stored with the run and sent with each attempt.
pub const INPUTS_BYTES_MAX: usize = 64 * 1024;

/// Maximum size of a value: a call's arguments or result, a step's value, or an answer. A mail with
/// an attachment fits.
pub const CALL_VALUE_BYTES_MAX: usize = 1024 * 1024;

/// Maximum size of the calls that one gather starts. The largest call fits with its options.
pub const GATHER_BYTES_MAX: usize = CALL_VALUE_BYTES_MAX + 64 * 1024;

/// Maximum size of arguments that are stored in the call's own record, which is rewritten at each
/// change of its state.
pub const INLINE_ARGUMENT_BYTES_MAX: usize = 1024;

/// Number of bytes from the beginning of a call's arguments that lists show.
pub const ARGUMENT_PREVIEW_BYTES: usize = 256;

/// Maximum size of the names and values of a call's headers. They are part of the run's record,
/// which is written at each change.
pub const CALL_HEADER_BYTES_MAX: usize = 4096;

/// Smallest margin by which accepted work may exceed a [quota](crate::access::account). A run's
/// steps may take half of a margin, so that they fit together with its largest gather.
pub const QUOTA_MARGIN_BYTES_MIN: u64 = 8 * 1024 * 1024;

/// Size up to which a result, a reason or an answer is stored even if there is no room. It is in
/// the order of what the run is charged anyway.
pub const SMALL_VALUE_BYTES_MAX: usize = 256;

/// Maximum size of the names and values of a worker's labels together. No namespace is charged for
/// the record of a worker, which outlasts its session by days.
pub const WORKER_LABELS_BYTES_MAX: usize = 8 * 1024;

/// Maximum number of steps of a run. Each attempt reads all of them.
pub const STEPS_MAX: u32 = 10_000;

/// Maximum size of all steps of a run. Each attempt reads all of them with one request. A small
/// quota lowers this limit ([`crate::access::account::Usage::steps_bytes_max`]).
pub const STEPS_BYTES_MAX: u64 = 32 * 1024 * 1024;

/// Size that each step and each subtask counts against [`STEPS_BYTES_MAX`], in addition to its
/// texts. It covers the error of a subtask.
pub const STEP_OVERHEAD_BYTES: u64 = 256;

/// Length of the error that a step keeps of a failed subtask: its type and message together.
pub const SUBTASK_ERROR_BYTES_MAX: usize = 200;

/// Maximum number of sleeps, waits and gathers that a run has open at once. The run's record lists
/// them.
pub const OPEN_STEPS_MAX: usize = 100;

/// Maximum number of answers that no wait of their run has taken yet. The run's record lists them.
pub const UNREAD_ANSWERS_MAX: usize = 100;

/// Number of its latest answers that a run recognizes if they are sent again.
pub const RECOGNIZED_ANSWERS_MAX: usize = 16;

/// Maximum number of callers that count as starters of a run beside its creator. The latest stay.
pub const OTHER_STARTERS_MAX: usize = 16;

/// Maximum number of names whose answers one wait takes.
pub const WAIT_NAMES_MAX: usize = 16;

/// Maximum size of the schemas of one wait's answers.
pub const ANSWER_SCHEMA_BYTES_MAX: usize = 16 * 1024;

/// How long a job holds an answer whose call does not exist yet. That covers a race with the
/// enqueue and a late outbox, and keeps an old answer from reaching a new use of its key.
pub const HELD_ANSWER_MS: i64 = 60 * 60 * 1000;

/// Maximum number of answers that a job holds. Each new call with a key reads all of them.
pub const HELD_ANSWERS_MAX: usize = 256;

/// Maximum size of the answers that a job holds.
pub const HELD_ANSWERS_BYTES_MAX: u64 = 256 * 1024;

/// Number of releases whose order a job remembers, so that it can tell a rollback from a
/// deployment.
pub const KNOWN_RELEASES_MAX: usize = 64;

/// Number of calls that the lanes of a rotation admit ahead of the workers. It equals the number of
/// reports that the leader records in one round.
pub const ADMITTED_CALLS_MAX: u64 = 256;

/// Highest weight of a group key. A key with this weight still fits a round into its places.
pub const GROUP_KEY_WEIGHT_MAX: u32 = 100;

/// Maximum number of a job's group keys that have settings. They are deleted in one command, when
/// the job is.
pub const CONFIGURED_GROUP_KEYS_MAX: u32 = 10_000;

/// Number of lanes from which a group key gets no calls for a further queue. Each change of a key
/// with a limit reads all its lanes.
pub const LANES_PER_GROUP_KEY_MAX: usize = 256;

/// Maximum number of causes by which a job's failed calls are told apart. Each cause sends an alert
/// of its own.
pub const FAILURE_CAUSES_MAX: usize = 20;

/// Maximum number of incomplete sweeps per job: one for each cause of failure, and a few more.
pub const SWEEPS_MAX: usize = FAILURE_CAUSES_MAX + 4;

/// Maximum number of an application's versions that can run a job at the same time. Each admitted
/// call lists them.
pub const RELEASES_MAX: usize = 32;

/// Maximum number of queues that one worker can serve.
pub const WORKER_QUEUES_MAX: usize = 32;

/// Maximum number of commands in one log entry. This bounds the time needed to apply an entry.
pub const ENTRY_COMMANDS_MAX: usize = 1024;

/// Maximum total size of the commands in one log entry, in bytes. This is well below the size limit
/// for messages between nodes.
pub const ENTRY_BYTES_MAX: usize = 1024 * 1024;

/// Maximum size of an encoded record or log entry that the decoder accepts. A single large command
/// may exceed `ENTRY_BYTES_MAX`, but never this limit.
pub const RECORD_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Maximum number of items in one `Fire`, `Assign`, `Due`, `Drain` or `Retain` command. This bounds
/// the work that the leader does in one round.
pub const ITEMS_PER_COMMAND_MAX: usize = 512;

/// Limit on the table changes made by a batched command or by `SessionExpire`. At this limit, the
/// command stops and leaves its remaining items for the next round. Limiting the number of items is
/// not enough, because one item can change thousands of records.
pub const CHANGES_PER_COMMAND_MAX: usize = 20_000;

/// Once a log entry has made this many table changes, its remaining client requests and attempt
/// results are rejected. Clients then repeat their requests, and the leader proposes the results
/// again. An entry reaches this limit only if its commands change about a hundred records each.
pub const ENTRY_CHANGES_MAX: usize = 100_000;

/// Writing a large record counts as several table changes: each block of this many bytes adds one
/// change. As a result, the change limits also bound memory use, to about 20 MB per command and
/// 100 MB per log entry.
pub const BYTES_PER_CHANGE: usize = 1024;

/// Maximum number of runs that one `Fire` command may create for one task.
pub const RUNS_PER_TASK_FIRING_MAX: usize = 64;

/// Maximum number of runs that one `SessionExpire` or `SessionClose` command examines.
pub const RUNS_PER_SESSION_EXPIRY_MAX: usize = 512;

/// Maximum number of unfinished runs per task, including deferred runs. Further occurrences are
/// skipped and recorded in the task's ledger. Backfill runs are counted separately.
pub const LIVE_RUNS_MAX: usize = 1000;

/// Maximum number of child runs per parent run. The number is limited because a single command
/// creates all children.
pub const CHILDREN_MAX: usize = 1000;

/// Maximum number of unfinished child runs per task. The number is limited because a single command
/// pauses or cancels all of them.
pub const UNFINISHED_CHILDREN_MAX: usize = 4000;

/// Maximum number of bytes from the end of the output that are stored with a finished child run.
/// The limit is low because a parent run can have a thousand children.
pub const CHILD_OUTPUT_TAIL_BYTES_MAX: usize = 1024;

/// How long the cluster remembers a worker after its session has ended. This is longer than it
/// takes to repair most machines.
pub const ABSENT_WORKER_AGE_MS_MAX: i64 = 7 * 86_400_000;

/// Maximum number of absent workers (workers without a session) that the cluster remembers per
/// access token. A task that runs on every worker also creates child runs for absent workers. This
/// limit keeps a single token's absent workers from pushing the number of children above
/// `CHILDREN_MAX`.
pub const ABSENT_WORKERS_PER_TOKEN_MAX: usize = CHILDREN_MAX / 2;

/// How long the reply to a request is stored, if the request's key was generated by the client
/// library.
pub const REQUEST_TTL_MS: i64 = 10 * 60 * 1000;

/// How long the reply to a request is stored, if the request's key was chosen by the caller.
pub const CALLER_KEY_TTL_MS: i64 = 24 * 60 * 60 * 1000;

/// Maximum size of the stored replies with request keys generated by the client library, while the
/// size of the disks is unknown. Otherwise they may take as much as a namespace by default. At the
/// limit, new requests are rejected with a retry delay, and no reply is deleted early.
pub const STORED_REPLIES_BYTES_DEFAULT: u64 = 8 << 30;

/// Default limit on caller-supplied request keys per namespace. Keys are kept for a day, so this
/// allows 115 new keys per second. Each key takes about 150 bytes.
pub const REQUEST_KEYS_DEFAULT: u64 = 10_000_000;

/// Maximum number of attempts that a worker may list in a poll, or when it opens a session. The
/// largest worker must be able to list all that it holds: for each slot one attempt that runs and
/// one whose end is not yet recorded, and its prefetched runs.
pub const SESSION_ATTEMPT_TOKENS_MAX: usize = (2 * WORKER_SLOTS_MAX + WORKER_PREFETCH_MAX) as usize;

/// Maximum number of slots (concurrent runs) that one worker may offer.
pub const WORKER_SLOTS_MAX: u32 = 10_000;

/// Maximum number of runs that one worker may prefetch.
pub const WORKER_PREFETCH_MAX: u32 = 1000;

/// Default number of ended tasks that the cluster keeps. At a few kilobytes per task, they take a
/// few gigabytes on every node.
pub const ENDED_TASKS_DEFAULT: u64 = 1_000_000;

/// Maximum number of ended runs that are deleted in one step when a task has more runs than its
/// retention policy allows. Normally only one run must be deleted, unless the policy has just
/// changed.
pub const PRUNED_RUNS_MAX: u32 = 64;

/// Maximum number of tasks to visit when searching for a dependency cycle.
pub const CYCLE_SEARCH_MAX: usize = 1000;

/// Maximum number of LOST runs per task. If there are more, the oldest LOST run is marked as
/// failed.
pub const LOST_RUNS_MAX: usize = 1000;

/// Maximum number of nonces in one `SessionOpen`. A worker lists one nonce for its current request
/// to open the session, and one for each earlier request that got no reply.
pub const SESSION_OPENINGS_MAX: usize = 64;

/// A run fails as `worker_lost` once this many workers were lost while running it, so that one bad
/// task cannot take down worker after worker.
pub const WORKER_LOSSES_MAX: u32 = 5;

/// Once this many workers were lost while executing the same run, the run is
/// [suspected](crate::run::queue::Isolation) of crashing them and is isolated. With a limit of one,
/// a single dead machine would cause all its runs to be isolated, so they could not all restart at
/// once.
pub const SUSPECT_LOSSES_MIN: u32 = 2;

/// An occurrence that is overdue by less than this, for example because the cluster had no leader,
/// counts as late instead of missed.
pub const MISSED_THRESHOLD_MS: i64 = 15_000;

/// If many tasks become due at once, a task may wait this long for its turn without counting as
/// late. A longer wait means that the cluster is overloaded, so the missed-run policies then apply
/// and reduce the load.
pub const BACKLOG_WAIT_MS_MAX: i64 = 15 * 60 * 1000;

/// Maximum number of attempts that are stored in a run's record. Older attempts are only counted.
pub const ATTEMPTS_KEPT_MAX: usize = 8;

/// Maximum number of a group's blocked runs that are unblocked in one step. Normally only one run
/// is unblocked. There can be more if the runs have different limits, if a limit was raised, or if
/// no worker can take the runs.
pub const UNBLOCKED_RUNS_MAX: usize = 1000;

/// Maximum number of sessions to examine when checking whether any worker can take a run from a
/// concurrency group. If the cluster has more sessions, a suitable worker is assumed to exist.
pub const GROUP_WORKER_SEARCH_MAX: usize = 1000;

/// Highest concurrency limit that a group can have.
pub const GROUP_LIMIT_MAX: u32 = 100_000;

/// Maximum number of upstream tasks that one task may wait for.
pub const UPSTREAMS_MAX: usize = 100;

/// Maximum number of upstream tasks in a task's `needs` policy. Each upstream task costs one index
/// entry and one schedule search per run.
pub const NEEDS_MAX: usize = 16;

/// Maximum number of downstream tasks that may wait for one upstream task. The number is limited
/// because all of them are released in one step.
pub const DEPENDENTS_MAX: u32 = 1000;

/// Maximum size of a downstream task's backlog. Each backlog entry is an ended upstream run for
/// which the downstream task still has to run. The limit is enough for a whole backfill. If the
/// backlog is full, a further upstream run triggers no run, and is only recorded in the downstream
/// task's ledger.
pub const RUNS_TO_FOLLOW_MAX: u64 = BACKFILL_MAX as u64;

/// Maximum number of occurrences in one backfill.
pub const BACKFILL_MAX: usize = 1000;

/// Maximum number of ledger lines that are kept per task. The task's runs do not count towards this
/// limit.
pub const LEDGER_LINES_MAX: u64 = 100;

/// Maximum number of earlier definitions that are kept per task. All of them must fit into one
/// reply.
pub const REVISIONS_MAX: u64 = 20;

/// Maximum total size of a task's earlier definitions, in bytes. This is enough for a few
/// definitions of maximum size. The newest earlier definition is kept regardless of its size.
pub const REVISIONS_BYTES_MAX: usize = 256 * 1024;

/// Age after which the outcome of an occurrence may be deleted: a year, plus time to review it.
pub const OUTCOME_AGE_MS_MAX: i64 = 400 * 86_400_000;

/// Maximum number of spans in one outcome record. Records are kept small because a record is
/// rewritten whenever a run ends. A record that exceeds the limit is split in half.
pub const OUTCOME_SPANS_PER_RECORD_MAX: usize = 64;

/// Maximum number of outcome records per task. Each record holds many spans (series of occurrences
/// with the same outcome), so this is enough for one new span every minute for 400 days. Beyond the
/// limit, the oldest records are deleted.
pub const OUTCOME_RECORDS_MAX: u32 = 20_000;

/// How long a retried run is protected from deletion after it has ended, even if newer runs fill
/// the task's retention limit. This leaves time to read its result. During this time, each
/// retention pass has to read the run again.
pub const RETRIED_RUN_KEPT_MS: i64 = 60 * 60 * 1000;

/// Maximum number of parameters for a manually triggered run.
pub const TRIGGER_PARAMS_MAX: usize = 32;

/// Maximum total size of a trigger's parameter names and values, in bytes. The size is limited
/// because the parameters are copied to all downstream tasks in one step.
pub const TRIGGER_PARAMS_BYTES_MAX: usize = 16 * 1024;

/// Longest duration in a policy: ten years.
pub const DURATION_MS_MAX: u64 = 10 * 366 * 24 * 60 * 60 * 1000;

/// Maximum number of ended runs that a task may keep, applied separately to finished runs and
/// failed runs.
pub const KEPT_RUNS_MAX: u32 = 100_000;

/// Maximum number of tries per run.
pub const TRIES_MAX: u32 = 1000;

/// Maximum number of recipients per mail, including recipients of copies. Mail relays commonly
/// accept 100.
pub const MAIL_RECIPIENTS_MAX: usize = 100;

/// Longest mail address in bytes, from SMTP.
pub const MAIL_ADDRESS_BYTES_MAX: usize = 254;

/// Maximum length of a mail subject, in bytes. This is the longest line that a mail may contain.
pub const MAIL_SUBJECT_BYTES_MAX: usize = 998;

/// Maximum length, in bytes, of the regular expression that a response body must match.
pub const EXPECT_REGEX_BYTES_MAX: usize = 1024;

/// Maximum number of response headers that one HTTP action can require.
pub const EXPECT_HEADERS_MAX: usize = 16;

/// Longest user name in bytes: the limit of the operating systems.
pub const USER_NAME_BYTES_MAX: usize = 32;

/// Smallest memory limit of a process, in bytes of address space: with less, not even a shell
/// loads.
pub const PROCESS_MEMORY_BYTES_MIN: u64 = 1024 * 1024;

/// Lowest allowed limit on a process's open files. A process needs stdin, stdout, stderr, and one
/// more file to load its program.
pub const PROCESS_FILES_MIN: u32 = 4;

/// Maximum number of volumes per container.
pub const VOLUMES_MAX: usize = 32;

/// Smallest memory limit of a container in bytes: Docker's minimum.
pub const CONTAINER_MEMORY_BYTES_MIN: u64 = 6 * 1024 * 1024;

/// Smallest CPU limit for a container, in thousandths of a processor. This is Docker's minimum.
pub const CONTAINER_MILLICPUS_MIN: u32 = 10;

/// Maximum number of snoozes in one round of tries, regardless of the task's policy. Without this
/// limit, a run would never end if its executor asked for a snooze every time.
pub const SNOOZES_MAX: u32 = 10_000;

/// Shortest snooze, in milliseconds. It prevents a tight loop if an executor asks to be run again
/// without delay.
pub const SNOOZE_MS_MIN: u64 = 1_000;

/// Maximum number of calendars per namespace. All of them must fit into one reply.
pub const CALENDARS_MAX: u64 = 100;

/// Maximum number of calendars in the whole cluster. If every calendar is full, they take a few
/// hundred MiB.
pub const CALENDARS_TOTAL_MAX: u64 = 2000;

/// Maximum number of days and intervals in one calendar, which is stored as a single record. This
/// is enough for one day a week over forty years.
pub const CALENDAR_ENTRIES_MAX: usize = 2000;

/// Maximum length of a calendar source's `only`, `except` and `open` lists. The limit applies to
/// each list separately.
pub const CALENDAR_SOURCE_FILTERS_MAX: usize = 32;

/// Maximum length, in characters, of the error message that is stored if a calendar's source cannot
/// be read.
pub const SOURCE_PROBLEM_CHARS_MAX: usize = 500;

/// Maximum number of calendars per task. Every occurrence is checked against all of the task's
/// calendars.
pub const TASK_CALENDARS_MAX: usize = 8;

/// When a calendar cannot be deleted because tasks use it, the error message lists at most this
/// many of those tasks.
pub const CALENDAR_USERS_NAMED_MAX: usize = 5;

/// Maximum number of notification receivers that can be configured for a task, a namespace or the
/// cluster.
pub const RECEIVERS_MAX: usize = 4;

/// Maximum length, in bytes, of the URL of a webhook or a calendar source.
pub const NOTIFY_URL_BYTES_MAX: usize = 1024;

/// Age at which an undelivered notification is dropped.
pub const NOTICE_AGE_MS_MAX: i64 = 24 * 60 * 60 * 1000;

/// Maximum number of notification channels in a cluster. This is enough for a few channels per
/// team.
pub const CHANNELS_MAX: usize = 200;

/// Maximum number of problems that the leader may open per problem kind and namespace. Problems
/// that `apply` opens need no such limit, because the number of tasks bounds them.
pub const PROPOSED_PROBLEMS_MAX: usize = 200;

/// Number of log entries between two checkpoints at which the replicas' state hashes are compared.
pub const COMPARE_INTERVAL_ENTRIES: u64 = 10_000;

/// Number of recent state hash checkpoints that are kept, so that a member that lags a little still
/// shares a checkpoint with the other members.
pub const HASH_CHECKPOINTS_KEPT: usize = 4;

/// Once all members have run a new release for this long, the cluster enables the release's
/// features automatically.
pub const UPGRADE_AFTER_MS: i64 = 24 * 60 * 60 * 1000;

/// Maximum number of drained workers, including disconnected workers. The limit is far above the
/// number of workers that are ever drained for repair at the same time.
pub const DRAINED_WORKERS_MAX: usize = 1000;

/// Maximum number of access tokens, including expired tokens. This many tokens take tens of MiB.
pub const ACCESS_TOKENS_MAX: u64 = 100_000;

/// How long an expired token is kept, so that a caller who uses it can be told that it has expired.
pub const EXPIRED_TOKEN_RETENTION_MS: i64 = 30 * 86_400_000;

/// Maximum number of identity providers. Each provider has a button on the login page.
pub const PROVIDERS_MAX: usize = 8;

/// Maximum number of rules per identity provider. Each sign-on evaluates all rules.
pub const SIGN_ON_RULES_MAX: usize = 200;

/// Maximum number of claims in one rule of an identity provider.
pub const RULE_CLAIMS_MAX: usize = 8;

/// Maximum number of tokens per person, so that one person cannot exhaust the cluster's token
/// limit. Each sign-on deletes the person's oldest tokens beyond this number.
pub const PERSON_TOKENS_MAX: usize = 10;

/// How long a browser login or a sign-on stays valid: one working day. A person who has left the
/// organization loses access after this time.
pub const SESSION_LIFETIME_MS: u64 = 12 * 60 * 60 * 1000;

/// Time limit for each step of a sign-on. The user has this long to complete the identity
/// provider's pages, and the same time again to paste the login command for `schedcli`.
pub const SIGN_ON_STEP_MS_MAX: u64 = 10 * 60 * 1000;

/// Maximum number of names in one allow list, and maximum number of address ranges in one rule.
pub const ALLOW_LIST_NAMES_MAX: usize = 100;

/// Maximum number of namespaces that have their own rules.
pub const NAMESPACES_MAX: u64 = 10_000;

/// Maximum number of secrets per namespace. The whole list must fit into one reply.
pub const SECRETS_MAX: usize = 1000;

/// Maximum number of secrets in the whole cluster. If every secret has the maximum size, they take
/// a few hundred MiB.
pub const SECRETS_TOTAL_MAX: u64 = 10_000;

/// Maximum size of a secret's encrypted value, in bytes. This is enough for a certificate chain
/// with its private key.
pub const SECRET_BYTES_MAX: usize = 32 * 1024;

/// Maximum number of valid cluster keys. Normally there are one or two. Without a limit, a member
/// with a wrong key could keep adding keys.
pub const CLUSTER_KEYS_MAX: usize = 16;

/// Maximum number of invalidated cluster keys that are remembered. Each emergency key rotation
/// invalidates one key.
pub const INVALID_KEYS_MAX: usize = 1000;

/// Maximum number of members that can be recorded as having stored a cluster key. This is far more
/// members than a cluster has.
pub const KEY_HOLDERS_MAX: usize = 100;

/// Maximum size of each part of the audit log. That is about 200,000 lines, and fits on the
/// smallest supported disk.
pub const AUDIT_PART_BYTES_MAX: u64 = 32 * 1024 * 1024;

/// Age at which a line of the audit log is deleted: a year, plus time to review it.
pub const AUDIT_AGE_MS_MAX: i64 = 400 * 86_400_000;

/// Maximum number of expired per-minute statistics records that one log entry deletes. Normally
/// only one record has expired, but there are more after a period without a leader.
pub const MINUTE_RECORDS_DELETED_PER_ENTRY_MAX: usize = 64;

/// Maximum number of records about rejected requests per minute. Each record covers one caller and
/// one API method.
pub const REFUSAL_RECORDS_PER_MINUTE_MAX: usize = 100;

/// Maximum number of occurrences that `missed = all` runs at once, regardless of the task's own
/// limit.
pub const CATCH_UP_MAX: u32 = 1000;

/// Maximum number of the jobs of one machine that become watched tasks. The others still run.
pub const MACHINE_JOBS_MAX: usize = 1000;

/// Maximum size of the list in which a machine publishes its jobs and faults.
pub const MACHINE_LIST_BYTES_MAX: usize = 2 * 1024 * 1024;

/// Failing jobs of one machine for which a node without a quorum sends alerts. They all go with
/// each
/// `Hello`.
pub const UNRECORDED_FAILURES_MAX: usize = 100;
