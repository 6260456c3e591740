//! Containers as actions, on the real engines. Answers of the engine are lost, late or doubled, and
//! the worker is killed between any two calls. Each container writes a line when it starts, so
//! nothing can start twice unseen.

mod engine;
mod proxy;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use engine::{Engine, IMAGE};
use proxy::{Fault, Proxy};
use rustix::process::Signal;
use sched_tests::{Cluster, Plan, Worker, eventually, scenario};
use serde_json::Value;

use crate::support::skip_test;

/// Longest time for a run to end. A busy engine takes seconds for each step, and a lost worker
/// costs a lease.
const RUN_LIMIT: Duration = Duration::from_secs(90);
const SCENARIO_LIMIT: Duration = Duration::from_secs(900);
/// Flags of a task that starts elsewhere soon.
const SHORT_LEASE: [&str; 4] = ["--tries", "2", "--lease", "10s"];

#[test]
fn docker_starts_each_container_once() {
    run_engine_scenario("docker");
}

#[test]
fn podman_starts_each_container_once() {
    run_engine_scenario("podman");
}

fn run_engine_scenario(name: &'static str) {
    let plan = Plan::nodes(1).with_option("--slots", "0");
    scenario(plan, SCENARIO_LIMIT, async |cluster| {
        let engine = match Engine::start(name).await? {
            Ok(engine) => engine,
            Err(reason) => return skip_test(reason),
        };
        let proxy = Proxy::start(engine.folder().join("proxy.sock"), engine.socket.clone())?;
        let out = cluster.file("out");
        std::fs::create_dir(&out)?;
        let mut place = Fixture { cluster, engine, proxy, out };
        let mut worker = place.start_worker("a1")?;
        place.check_outcomes().await.context("outcomes")?;
        place.check_results().await.context("results")?;
        place.check_faulty_engine_responses().await?;
        place.check_slow_start().await.context("a slow start")?;
        place.check_worker_kills(&mut worker).await?;
        place.check_worker_restarts(&mut worker).await?;
        // The other worker must live on to remove its containers.
        let _other = place.check_stopped_worker(&worker).await.context("a stopped worker")?;
        // Ended containers go once their end is recorded.
        eventually("no container is left", RUN_LIMIT, async || {
            let left = place.engine.containers().await?;
            ensure!(left.is_empty(), "{left:?}");
            Ok(())
        })
        .await
    });
}

/// A cluster, an engine, and what is between them.
struct Fixture<'a> {
    cluster: &'a mut Cluster,
    engine: Engine,
    proxy: Proxy,
    /// Folder of the machine that containers write to.
    out: PathBuf,
}

impl Fixture<'_> {
    /// Starts a worker that runs containers.
    fn start_worker(&mut self, name: &str) -> Result<Worker> {
        let socket = self.proxy.socket.display().to_string();
        let out = self.out.display().to_string();
        let flags = ["--containers", &socket, "--container-paths", &out];
        let mut worker = Worker::new(self.cluster, name, &flags);
        worker.start(self.cluster)?;
        Ok(worker)
    }

    /// Enqueues a container that writes `start` to the file `name`, and goes on with a script.
    async fn enqueue(&self, name: &str, script: &str, flags: &[&str]) -> Result<u64> {
        let volume = format!("{}:/out", self.out.display());
        let script = format!("echo start >>/out/{name}; {script}");
        let action = ["--image", IMAGE, "--volume", &volume, "--", "/bin/sh", "-c", &script];
        self.cluster.enqueue(&[flags, &action].concat()).await
    }

    /// Returns what the containers of a task have written.
    fn read_output(&self, name: &str) -> String {
        std::fs::read_to_string(self.out.join(name)).unwrap_or_default()
    }

    /// Waits until they have written this.
    async fn wait_for_output(&self, name: &str, expected: &str) -> Result<()> {
        eventually(&format!("{name} writes {expected:?}"), RUN_LIMIT, async || {
            let written = self.read_output(name);
            ensure!(written == expected, "{written:?}");
            Ok(())
        })
        .await
    }

    /// Waits until the run of a task is over, or lost.
    async fn wait_for_run_end(&self, task: u64) -> Result<Value> {
        let ends = ["FINISHED", "FAILED", "TERMINATED", "LOST"];
        let is_over = |run: &Value| ends.iter().any(|state| run["state"] == *state);
        self.cluster.wait_for_run(&task.to_string(), RUN_LIMIT, is_over).await
    }

    async fn check_outcomes(&self) -> Result<()> {
        let task = self
            .enqueue("good", "echo out; echo err >&2; test \"$DB\" = prod", &["--env", "DB=prod"])
            .await?;
        let run = self.wait_for_run_end(task).await?;
        ensure!(run["state"] == "FINISHED", "{run}");
        let log = self.cluster.cli_ok(&["logs", &task.to_string()]).await?;
        ensure!(log == "out\nerr\n" || log == "err\nout\n", "{log:?}");
        for (name, script, limit, reason) in
            [("bad", "exit 3", "none", "exit code 3"), ("long", "sleep 60", "2s", "2s")]
        {
            let task = self.enqueue(name, script, &["--time-limit", limit]).await?;
            let run = self.wait_for_run_end(task).await?;
            let found = run["reason"].as_str().unwrap_or_default();
            ensure!(run["state"] == "FAILED" && found.contains(reason), "{run}");
        }
        let task = self.enqueue("cancelled", "sleep 60", &[]).await?;
        self.wait_for_output("cancelled", "start\n").await?;
        self.cluster.cli_ok(&["cancel", &format!("{task}:1")]).await?;
        let run = self.wait_for_run_end(task).await?;
        ensure!(run["state"] == "TERMINATED", "{run}");
        Ok(())
    }

    /// A result goes from one container to the next.
    async fn check_results(&self) -> Result<()> {
        let flags = ["--name", "giver"];
        let give = ["--image", IMAGE, "--", "/bin/sh", "-c", "printf 42 > $SCHED_RESULT"];
        let giver = self.cluster.enqueue(&[&flags[..], &give].concat()).await?;
        let script = "cat $SCHED_INPUTS/giver >>/out/taker";
        self.enqueue("taker", script, &["--after", &giver.to_string()]).await?;
        self.wait_for_output("taker", "start\n42").await
    }

    async fn check_faulty_engine_responses(&self) -> Result<()> {
        let faults = [
            ("/containers/create", Fault::Lost),
            ("/containers/create", Fault::Twice),
            ("/start", Fault::Lost),
            ("/start", Fault::Late),
            ("/wait", Fault::Lost),
            ("/logs", Fault::Lost),
            ("/json", Fault::Lost),
        ];
        for (number, (call, fault)) in faults.into_iter().enumerate() {
            self.proxy.inject_fault(call, fault);
            let name = format!("spoiled-{number}");
            let task = self.enqueue(&name, "sleep 1; echo done", &[]).await?;
            let run = self.wait_for_run_end(task).await?;
            let log = self.cluster.cli_ok(&["logs", &task.to_string()]).await?;
            let written = self.read_output(&name);
            ensure!(
                run["state"] == "FINISHED"
                    && run["attempts"] == 1
                    && written == "start\n"
                    && log == "done\n",
                "{fault:?} {call}: {run}, {written:?}, {log:?}"
            );
        }
        Ok(())
    }

    /// The engine takes longer for a start than the lease lasts.
    async fn check_slow_start(&self) -> Result<()> {
        self.proxy.inject_fault("/start", Fault::Held);
        let task = self.enqueue("slow", "true", &SHORT_LEASE).await?;
        self.proxy.wait_for_held_request().await?;
        let longer = ["enqueue", "--sample", "ok,11000", "--wait"];
        self.cluster.cli(&longer).await?.expect_success()?;
        self.proxy.release();
        let run = self.wait_for_run_end(task).await?;
        ensure!(run["state"] == "FINISHED" && run["attempts"] == 1, "{run}");
        self.wait_for_output("slow", "start\n").await
    }

    /// A container continues while its worker is away, and may end meanwhile.
    async fn check_worker_restarts(&mut self, worker: &mut Worker) -> Result<()> {
        for (signal, delivery, ends_meanwhile) in [
            (Signal::TERM, "at-most-once", false),
            (Signal::TERM, "at-least-once", true),
            (Signal::KILL, "at-most-once", true),
            (Signal::KILL, "at-least-once", false),
        ] {
            let name = format!("restarted-{}-{delivery}", signal.as_raw());
            let go = self.out.join(format!("{name}.go"));
            let script = format!(
                "echo 1; until [ -e /out/{name}.go ]; do sleep 0.1; done; echo 2; echo end \
                 >>/out/{name}; exit 7"
            );
            let task = self.enqueue(&name, &script, &["--delivery", delivery]).await?;
            self.wait_for_output(&name, "start\n").await?;
            worker.signal(signal)?;
            worker.wait_for_exit(self.cluster, RUN_LIMIT).await?;
            if ends_meanwhile {
                std::fs::write(&go, "")?;
                self.wait_for_output(&name, "start\nend\n").await?;
            }
            worker.start(self.cluster)?;
            eventually("the worker adopts it", RUN_LIMIT, async || {
                let adopted = format!("run adopted run={task}:1");
                ensure!(worker.log().contains(&adopted));
                Ok(())
            })
            .await?;
            std::fs::write(&go, "")?;
            let run = self.wait_for_run_end(task).await?;
            let log = self.cluster.cli_ok(&["logs", &task.to_string()]).await?;
            let written = self.read_output(&name);
            ensure!(
                run["exit_code"] == 7
                    && run["attempts"] == 1
                    && written == "start\nend\n"
                    && log == "1\n2\n",
                "{name}: {run}, {written:?}, {log:?}"
            );
        }
        Ok(())
    }

    /// Kills the worker before each of its calls, and starts it again. The call arrives after its
    /// death.
    async fn check_worker_kills(&mut self, worker: &mut Worker) -> Result<()> {
        for call in ["/images/", "/containers/create", "/start", "/wait"] {
            for delivery in ["at-least-once", "at-most-once"] {
                let name = format!("killed{}-{delivery}", call.replace('/', "-"));
                self.proxy.inject_fault(call, Fault::Held);
                let task = self.enqueue(&name, "sleep 1", &["--delivery", delivery]).await?;
                self.proxy.wait_for_held_request().await.with_context(|| name.clone())?;
                worker.kill9(self.cluster).await?;
                self.proxy.release();
                worker.start(self.cluster)?;
                let run = self.wait_for_run_end(task).await?;
                let starts = self.read_output(&name).lines().count() as u64;
                let is_right = match delivery {
                    "at-most-once" => starts == 1 || (starts == 0 && run["state"] != "FINISHED"),
                    _ => {
                        run["state"] == "FINISHED"
                            && (1..=run["attempts"].as_u64().unwrap_or(0)).contains(&starts)
                    }
                };
                ensure!(is_right, "{name}: {starts} starts, {run}");
            }
        }
        Ok(())
    }

    /// A worker without contact loses its containers before they start elsewhere.
    async fn check_stopped_worker(&mut self, worker: &Worker) -> Result<Worker> {
        let script = "trap 'echo end >>/out/stopped; exit' TERM; sleep 300 & wait";
        let task = self.enqueue("stopped", script, &SHORT_LEASE).await?;
        self.wait_for_output("stopped", "start\n").await?;
        let other = self.start_worker("a2")?;
        worker.signal(Signal::STOP)?;
        self.wait_for_output("stopped", "start\nend\nstart\n").await?;
        self.cluster.cli_ok(&["dequeue", "--kill", &task.to_string()]).await?;
        self.wait_for_output("stopped", "start\nend\nstart\nend\n").await?;
        worker.signal(Signal::CONT)?;
        Ok(other)
    }
}
