//! One role of one namespace writes as fast as it can, on disks of 1 GiB. No node may die, and the
//! tasks of another namespace must still start. The disks are mounted, so this needs root.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::join_all;
use rand::RngExt as _;
use rand::distr::Alphanumeric;
use sched_proto::convert::worker::PROTOCOL_VERSION;
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_proto::v1::write_step_request::Action;
use sched_proto::worker::worker_gateway_client::WorkerGatewayClient;
use sched_proto::{v1, worker as pb};
use sched_tests::cluster::loopback_sites;
use sched_tests::keys::Link;
use sched_tests::load::hostile;
use sched_tests::{Cluster, Plan, procfs, scenario, tasks};
use tokio::time::{Instant, interval, sleep};

/// How long each flood lasts, unless `FLOOD_SECONDS` says otherwise.
const FLOOD_SECONDS: u64 = 600;

/// The namespace of the flood.
const NAMESPACE: &str = "flood";

/// Number of requests that a flood keeps in flight.
const WRITERS: usize = 8;

/// Size of a step's value or an answer, just below their limit.
const VALUE_BYTES: usize = 64_000;

/// Longest time from the submission of another namespace's task until its end.
const OTHER_TASK_TIME_MAX: Duration = Duration::from_secs(15);

/// The nodes' setting `memory`, which limits their caches and write buffers. A flood fills those,
/// and all of the leader's growth must stay below this figure. A factor would depend on the build,
/// because a new node holds little besides its own code.
const MEMORY_MIB: f64 = 160.0;

/// A disk with more free space than this holds little besides the ballast.
const FLOODED_FREE_MIB_MAX: u64 = 920;

/// Interval at which the other namespace submits a task.
const OTHER_TASK_INTERVAL: Duration = Duration::from_millis(500);

/// Pause of a writer after a failure that did not involve the leader's log.
const IDLE_PAUSE: Duration = Duration::from_millis(50);

/// What the flood writes.
#[derive(Clone, Copy, Debug)]
enum Flood {
    /// An application enqueues calls with large arguments.
    Calls,
    /// A submitter creates large tasks.
    Tasks,
    /// A worker stores steps until a run is full, and then snoozes it.
    Steps,
    /// A worker ends runs with large results, or fails them with much output.
    Results,
    /// A runner gives early answers.
    Answers,
}

#[test]
fn calls_fill_no_disk() {
    run_flood(Flood::Calls);
}

#[test]
fn tasks_fill_no_disk() {
    run_flood(Flood::Tasks);
}

#[test]
fn steps_fill_no_disk() {
    run_flood(Flood::Steps);
}

#[test]
fn results_fill_no_disk() {
    run_flood(Flood::Results);
}

#[test]
fn answers_fill_no_disk() {
    run_flood(Flood::Answers);
}

/// A file system of 1 GiB in memory. It is unmounted when this value is dropped.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(path: PathBuf) -> Result<Self> {
        std::fs::create_dir_all(&path)?;
        let arguments = ["-t", "tmpfs", "-o", "size=1G", "tmpfs"];
        let status = Command::new("mount").args(arguments).arg(&path).status()?;
        ensure!(status.success(), "mount: {status}");
        Ok(Self(path))
    }

    fn free_mib(&self) -> Result<u64> {
        let stat = rustix::fs::statvfs(&self.0)?;
        Ok((stat.f_bavail * stat.f_frsize) >> 20)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // The nodes still run, so the file system goes when they have ended.
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

fn run_flood(flood: Flood) {
    let seconds = std::env::var("FLOOD_SECONDS").ok().and_then(|text| text.parse().ok());
    let length = Duration::from_secs(seconds.unwrap_or(FLOOD_SECONDS));

    scenario(Plan::empty(), length + Duration::from_secs(120), async |cluster| {
        let mut sites = loopback_sites(3)?;
        let mut disks = Vec::new();
        for (number, site) in sites.iter_mut().enumerate() {
            let disk = SmallDisk::mount(cluster.file(&format!("disk-{number}")))?;
            site.data = Some(disk.0.join("data"));
            disks.push(disk);
        }
        let plan = Plan::empty().with_option("--memory", &format!("{MEMORY_MIB}M"));
        cluster.add_initial_nodes(plan.with_sites(sites))?;
        cluster.start_all().await?;
        cluster.run_sample_task().await?;

        let leader = cluster.leader().await?;
        let pid = cluster.nodes[leader].pid()?;
        let before_mib = procfs::resident_mib(pid)?;
        let writers = Writers::connect(cluster, leader).await?;

        let watched = watch_other_namespace(cluster, &disks, length);
        let (slowest, free_mib_min) = tokio::select! {
            () = writers.run(flood) => unreachable!("the flood has no end"),
            figures = watched => figures?,
        };

        let peak_mib = procfs::peak_resident_mib(pid)?;
        let growth_mib = peak_mib - before_mib;
        println!(
            "{flood:?}: at least {free_mib_min} MiB free; the other task took at most {slowest:?}; \
             the leader grew from {before_mib:.0} to {peak_mib:.0} MiB"
        );

        for node in &mut cluster.nodes {
            node.check_alive()?;
        }
        ensure!(slowest < OTHER_TASK_TIME_MAX, "another namespace's task took {slowest:?}");
        ensure!(growth_mib < MEMORY_MIB, "the leader has grown by {growth_mib:.0} MiB");
        ensure!(free_mib_min < FLOODED_FREE_MIB_MAX, "the flood has hardly written anything");
        Ok(())
    });
}

/// Runs one task after another in the default namespace. Returns the longest time that one has
/// taken, and the least free space of any disk in MiB.
async fn watch_other_namespace(
    cluster: &Cluster,
    disks: &[SmallDisk],
    length: Duration,
) -> Result<(Duration, u64)> {
    let end = Instant::now() + length;
    let mut slowest = Duration::ZERO;
    let mut free_mib_min = u64::MAX;
    let mut pace = interval(OTHER_TASK_INTERVAL);

    while Instant::now() < end {
        let submitted_at = Instant::now();
        cluster.run_sample_task().await?;
        slowest = slowest.max(submitted_at.elapsed());

        for disk in disks {
            free_mib_min = free_mib_min.min(disk.free_mib()?);
        }
        pace.tick().await;
    }
    Ok((slowest, free_mib_min))
}

/// Returns a JSON string of about this size that does not compress.
fn random_json(bytes: usize) -> String {
    let text: String = rand::rng().sample_iter(Alphanumeric).take(bytes).map(char::from).collect();
    format!("\"{text}\"")
}

/// Connections to the leader, with the tokens of the flood's namespace. Writers ignore refusals,
/// and do not wait as the cluster asks them to.
struct Writers {
    app: Link,
    submitter: Link,
    runner: Link,
    value: String,
    large_value: String,
}

impl Writers {
    async fn connect(cluster: &Cluster, leader: usize) -> Result<Self> {
        let dial_as = async |role: &str| {
            let limit = |request: &mut v1::CreateTokenRequest| {
                request.namespaces = Some(v1::AllowList { names: vec![NAMESPACE.to_owned()] });
            };
            cluster.nodes[leader].dial(&hostile::token(cluster, role, limit).await?)
        };

        Ok(Self {
            app: dial_as("app").await?,
            submitter: dial_as("submitter").await?,
            runner: dial_as("runner").await?,
            value: random_json(VALUE_BYTES),
            large_value: random_json(1_000_000),
        })
    }

    async fn run(&self, flood: Flood) {
        let writers = (0..WRITERS).map(async |number| match flood {
            Flood::Calls => loop {
                self.enqueue(&self.large_value, 1).await;
            },
            Flood::Tasks => loop {
                self.submit().await;
            },
            Flood::Answers => loop {
                self.answer_new_call().await;
            },
            Flood::Steps | Flood::Results => self.work(flood, number).await,
        });
        join_all(writers).await;
    }

    /// Enqueues calls, and returns the id of the first one if they were accepted.
    async fn enqueue(&self, arguments: &str, count: usize) -> Option<v1::RunId> {
        let call = v1::NewCall {
            job: "shop.work".to_owned(),
            args: arguments.to_owned().into(),
            ..Default::default()
        };
        let request = v1::EnqueueRequest {
            request: Some(tasks::request_key()),
            namespace: NAMESPACE.to_owned(),
            calls: vec![call; count],
        };

        let reply = SchedulerClient::new(self.app.clone()).enqueue(request).await.ok()?;
        reply.into_inner().runs.first().copied()
    }

    async fn submit(&self) {
        let mut task = tasks::task_due_tomorrow(56 * 1024);
        task.namespace = NAMESPACE.to_owned();
        let request = tasks::submit_request(task);
        let _ = SchedulerClient::new(self.submitter.clone()).submit(request).await;
    }

    async fn answer_new_call(&self) {
        // Once no call is accepted, the answers go to the first one.
        let first_call = v1::RunId { task: 2, number: 1 };
        let run = self.enqueue("{}", 1).await.unwrap_or(first_call);

        for number in 0..60 {
            let request = v1::AnswerRequest {
                request: Some(tasks::request_key()),
                run: Some(run),
                name: number.to_string(),
                value_json: self.value.clone(),
                ..Default::default()
            };
            let _ = SchedulerClient::new(self.runner.clone()).answer(request).await;
        }
    }

    /// Publishes the job, and polls for its calls, of which it also enqueues enough.
    async fn work(&self, flood: Flood, number: usize) {
        let mut hello = self.publish_job(number).await;
        let mut completed = Vec::new();

        for seq in 1..u64::MAX {
            self.enqueue("{}", hello.slots as usize).await;

            hello.held =
                completed.iter().filter_map(|ended: &pb::Completed| ended.attempt).collect();
            let poll = pb::PollRequest {
                hello: Some(hello.clone()),
                seq,
                wait_ms: Some(200),
                completed: completed.clone(),
                ..Default::default()
            };
            let Ok(reply) = WorkerGatewayClient::new(self.app.clone()).poll(poll).await else {
                sleep(IDLE_PAUSE).await;
                continue;
            };

            let reply = reply.into_inner();
            completed.retain(|ended| !ended.attempt.is_some_and(|id| reply.recorded.contains(&id)));
            for attempt in reply.start.into_iter().filter_map(|start| start.attempt) {
                let result = self.execute(flood, attempt).await;
                completed.push(pb::Completed { attempt: Some(attempt), result: Some(result) });
            }
        }
    }

    /// Returns the `Hello` of a worker for the job.
    async fn publish_job(&self, number: usize) -> pb::Hello {
        let request = tasks::app_with_job(NAMESPACE, "shop", "work", "work");
        while SchedulerClient::new(self.app.clone()).apply_app(request.clone()).await.is_err() {
            sleep(IDLE_PAUSE).await;
        }

        pb::Hello {
            protocol_version: PROTOCOL_VERSION,
            worker: format!("flood-{number}"),
            journal_low: number as u64 + 1,
            slots: 2,
            queues: vec!["work".to_owned()],
            labels: tasks::worker_labels(&request).collect(),
            ..Default::default()
        }
    }

    /// Writes as much as one attempt can, and returns its result.
    async fn execute(&self, flood: Flood, attempt: pb::Attempt) -> pb::Result {
        let token = attempt.token.unwrap_or_default();
        let with_verdict =
            |verdict: pb::Verdict| pb::Result { verdict: verdict.into(), ..Default::default() };

        if matches!(flood, Flood::Results) {
            let output_tail = self.value[..16_000].to_owned().into();
            return if token.index.is_multiple_of(2) {
                let result = self.large_value.clone().into();
                pb::Result { result, output_tail, ..with_verdict(pb::Verdict::Success) }
            } else {
                pb::Result { output_tail, ..with_verdict(pb::Verdict::Abandoned) }
            };
        }

        for number in 0..58 {
            let request = v1::WriteStepRequest {
                run: attempt.run,
                token_index: token.index,
                token_position: token.position,
                name: number.to_string(),
                action: Some(Action::ValueJson(self.value.clone())),
                ..Default::default()
            };
            let _ = SchedulerClient::new(self.app.clone()).write_step(request).await;
        }
        pb::Result { delay_ms: 3_600_000, ..with_verdict(pb::Verdict::Snooze) }
    }
}
