//! A stand-in for the API server of Kubernetes, to inject faults: lost answers, evictions for lack
//! of memory, Jobs that vanish. `tests/kubernetes` has the real one.
//!
//! The program of a container is a word and its argument: `exit CODE`, or `hold`, which runs until
//! the test ends it.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use futures::{StreamExt, stream};
use rand::RngExt;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::{Worker, eventually};

/// Time for what the test waits for.
const POD_START_TIMEOUT: Duration = Duration::from_secs(30);
/// Exit code of a process that was killed.
const KILLED_EXIT_CODE: i64 = 137;

/// Returns the template of a Job for a task, in a namespace of its own.
pub fn template(command: &[&str]) -> String {
    let container = json!({ "name": "job", "image": "acme/job:1", "command": command });
    let spec = json!({ "template": { "spec": { "containers": [container] } } });
    json!({ "metadata": { "namespace": "shop" }, "spec": spec }).to_string()
}

/// Objects by namespace and name.
type Objects = BTreeMap<(String, String), Value>;

#[derive(Default)]
struct Cluster {
    jobs: Objects,
    pods: Objects,
    /// Every object gets a number, and later ones a higher one.
    numbers: u64,
    /// Average number of answers for each lost one; 0 loses none.
    lost_one_of: u32,
}

/// The server. It ends when it is dropped.
pub struct Kubernetes {
    cluster: Shared,
    address: SocketAddr,
    task: JoinHandle<()>,
}

type Shared = Arc<watch::Sender<Cluster>>;

impl Kubernetes {
    /// Starts the server.
    ///
    /// # Errors
    /// There is no free port.
    pub async fn start() -> Result<Self> {
        let cluster = Arc::new(watch::Sender::new(Cluster::default()));
        let jobs = "/apis/batch/v1/namespaces/{namespace}/jobs";
        let pods = "/api/v1/namespaces/{namespace}/pods";
        let router = Router::new()
            .route(jobs, post(create))
            .route(&format!("{jobs}/{{name}}"), get(job).delete(delete))
            .route(pods, get(list))
            .route(&format!("{pods}/{{name}}/log"), get(log))
            .with_state(cluster.clone());
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let task = tokio::spawn(async move {
            if let Err(error) = axum::serve(listener, router).await {
                eprintln!("the API server of Kubernetes has ended: {error}");
            }
        });
        Ok(Self { cluster, address, task })
    }

    /// Lets a worker find the server.
    ///
    /// # Errors
    /// The configuration cannot be written.
    pub fn set_kubeconfig(&self, worker: &mut Worker) -> Result<()> {
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{
                "name": "test",
                "cluster": { "server": format!("http://{}", self.address) },
            }],
            "users": [{ "name": "test", "user": {} }],
            "contexts": [{
                "name": "test",
                "context": { "cluster": "test", "user": "test", "namespace": "test" },
            }],
            "current-context": "test",
        });
        let path = worker.data.with_extension("kubeconfig");
        std::fs::write(&path, config.to_string())?;
        let variable = ("KUBECONFIG".to_owned(), path.display().to_string());
        worker.environment.push(variable);
        Ok(())
    }

    /// Loses one of `one_of` answers from now on, or none for 0. The requests take effect. The lost
    /// answers are random: if it were each third one, a client that asks for three things in turn
    /// would never learn one of them.
    pub fn lose_answers(&self, one_of: u32) {
        self.cluster.send_modify(|cluster| cluster.lost_one_of = one_of);
    }

    /// Returns all Jobs.
    pub fn jobs(&self) -> Vec<Value> {
        self.cluster.borrow().jobs.values().cloned().collect()
    }

    /// Returns all pods, also of Jobs that were deleted.
    pub fn pods(&self) -> Vec<Value> {
        self.cluster.borrow().pods.values().cloned().collect()
    }

    /// Waits for a pod that runs, and returns its name.
    ///
    /// # Errors
    /// There is none in time.
    pub async fn wait_for_running_pod(&self) -> Result<String> {
        eventually("a pod runs", POD_START_TIMEOUT, async || {
            let pods = self.pods();
            let pod = pods.iter().find(|pod| pod["status"]["phase"] == "Running");
            let name = pod.and_then(|pod| pod["metadata"]["name"].as_str());
            name.map(str::to_owned).with_context(|| format!("{pods:?}"))
        })
        .await
    }

    /// Ends a pod with an exit code.
    ///
    /// # Errors
    /// It does not run.
    pub fn end_pod(&self, pod: &str, code: i64) -> Result<()> {
        self.end_pod_with_reason(pod, code, None)
    }

    /// Evicts a pod, as a node without memory does.
    ///
    /// # Errors
    /// It does not run.
    pub fn evict(&self, pod: &str) -> Result<()> {
        self.end_pod_with_reason(pod, KILLED_EXIT_CODE, Some("Evicted"))
    }

    /// Deletes all Jobs, as their time to live does.
    pub fn delete_all_jobs(&self) {
        self.cluster.send_modify(|cluster| cluster.jobs.clear());
    }

    fn end_pod_with_reason(&self, pod: &str, code: i64, reason: Option<&str>) -> Result<()> {
        let mut has_run = false;
        self.cluster.send_modify(|cluster| {
            let mut keys = cluster.pods.keys();
            if let Some(key) = keys.find(|(_, name)| name == pod).cloned() {
                has_run = cluster.end(&key, code, reason);
            }
        });
        ensure!(has_run, "the pod {pod} does not run");
        Ok(())
    }
}

impl Drop for Kubernetes {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Cluster {
    fn metadata(&mut self, given: &Value, name: &str) -> Value {
        self.numbers += 1;
        let number = self.numbers;
        let mut metadata = given.clone();
        metadata["name"] = json!(name);
        metadata["uid"] = json!(format!("uid-{number}"));
        metadata["resourceVersion"] = json!(number.to_string());
        let hour = number / 3600;
        let minute = number / 60 % 60;
        let second = number % 60;
        metadata["creationTimestamp"] =
            json!(format!("2027-01-01T{hour:02}:{minute:02}:{second:02}Z"));
        metadata
    }

    fn create(&mut self, namespace: &str, mut job: Value) -> Result<Value, Value> {
        let name = job["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        let key = (namespace.to_owned(), name.clone());
        if self.jobs.contains_key(&key) {
            let message = format!("jobs.batch {name:?} already exists");
            return Err(json!({ "kind": "Status", "reason": "AlreadyExists", "message": message }));
        }
        job["metadata"] = self.metadata(&job["metadata"], &name);
        self.jobs.insert(key.clone(), job);
        self.add_pod(&key);
        Ok(self.jobs[&key].clone())
    }

    /// Starts a pod for a Job. A program that ends at once has ended.
    fn add_pod(&mut self, key: &(String, String)) {
        let template = self.jobs[key]["spec"]["template"].clone();
        let name = format!("{}-{}", key.1, self.numbers);
        let mut metadata = self.metadata(&template["metadata"], &name);
        metadata["labels"]["job-name"] = json!(key.1);
        let pod = json!({
            "metadata": metadata,
            "spec": template["spec"],
            "status": {
                "phase": "Running",
                "containerStatuses": [{ "name": "job", "state": { "running": {} } }],
            },
        });
        let pod_key = (key.0.clone(), name);
        let program = pod["spec"]["containers"][0]["command"].clone();
        self.pods.insert(pod_key.clone(), pod);
        if program[0] == "exit" {
            let code = program[1].as_str().and_then(|code| code.parse().ok());
            self.end(&pod_key, code.unwrap_or(0), None);
        }
    }

    /// Ends a pod, and what follows for its Job. Returns whether it has run.
    fn end(&mut self, key: &(String, String), code: i64, reason: Option<&str>) -> bool {
        let Some(pod) = self.pods.get_mut(key).filter(|pod| pod["status"]["phase"] == "Running")
        else {
            return false;
        };
        let cause = if code == 0 { "Completed" } else { "Error" };
        pod["status"] = json!({
            "phase": if code == 0 { "Succeeded" } else { "Failed" },
            "reason": reason,
            "message": reason.map(|_| "the node was low on memory"),
            "containerStatuses": [{
                "name": "job",
                "state": { "terminated": { "exitCode": code, "reason": cause } },
            }],
        });
        let job_key = (
            key.0.clone(),
            pod["metadata"]["labels"]["job-name"].as_str().unwrap_or_default().to_owned(),
        );
        let Some(job) = self.jobs.get_mut(&job_key) else {
            return true;
        };
        // Like a real one: by default, a pod that was evicted is replaced at once.
        if reason.is_some() && job["spec"]["podReplacementPolicy"] != "Failed" {
            self.add_pod(&job_key);
            return true;
        }
        let condition = match code {
            0 => json!({ "type": "Complete", "status": "True" }),
            _ => json!({ "type": "Failed", "status": "True", "reason": "BackoffLimitExceeded" }),
        };
        job["status"] = json!({ "conditions": [condition] });
        true
    }

    /// Deletes a Job: at the first call its pods begin to end, and at the second one it is gone.
    fn delete(&mut self, key: &(String, String)) -> Option<Value> {
        let job = self.jobs.get_mut(key)?;
        if job["metadata"]["deletionTimestamp"].is_string() {
            return self.jobs.remove(key).and(None);
        }
        job["metadata"]["deletionTimestamp"] = json!("2027-01-01T00:00:00Z");
        let job = job.clone();
        let is_of_job = |pod: &Value| pod["metadata"]["labels"]["job-name"] == key.1.as_str();
        let pods: Vec<_> = self
            .pods
            .iter()
            .filter(|(_, pod)| is_of_job(pod))
            .map(|(key, _)| key.clone())
            .collect();
        for pod in pods {
            self.end(&pod, KILLED_EXIT_CODE, None);
        }
        Some(job)
    }
}

/// Changes the cluster and answers, unless the answer is to be lost.
fn apply_and_respond(
    cluster: &Shared,
    change: impl FnOnce(&mut Cluster) -> (StatusCode, Value),
) -> Response {
    let mut answer = None;
    cluster.send_modify(|cluster| {
        let (status, value) = change(cluster);
        let is_lost = cluster.lost_one_of > 0 && rand::rng().random_ratio(1, cluster.lost_one_of);
        answer = (!is_lost).then(|| (status, value.to_string()).into_response());
    });
    answer.unwrap_or_else(|| {
        let broken = stream::once(async { Err::<Bytes, _>(io::Error::other("lost")) });
        Response::new(Body::from_stream(broken))
    })
}

fn not_found() -> (StatusCode, Value) {
    (
        StatusCode::NOT_FOUND,
        json!({ "kind": "Status", "reason": "NotFound", "message": "not found" }),
    )
}

async fn create(
    State(cluster): State<Shared>,
    Path(namespace): Path<String>,
    body: Bytes,
) -> Response {
    apply_and_respond(&cluster, |cluster| match serde_json::from_slice(&body) {
        Ok(job) => match cluster.create(&namespace, job) {
            Ok(job) => (StatusCode::CREATED, job),
            Err(status) => (StatusCode::CONFLICT, status),
        },
        Err(error) => (StatusCode::BAD_REQUEST, json!({ "message": error.to_string() })),
    })
}

async fn job(State(cluster): State<Shared>, Path(key): Path<(String, String)>) -> Response {
    apply_and_respond(&cluster, |cluster| match cluster.jobs.get(&key) {
        Some(job) => (StatusCode::OK, job.clone()),
        None => not_found(),
    })
}

async fn delete(State(cluster): State<Shared>, Path(key): Path<(String, String)>) -> Response {
    apply_and_respond(&cluster, |cluster| {
        cluster.delete(&key).map_or_else(not_found, |job| (StatusCode::OK, job))
    })
}

async fn list(
    State(cluster): State<Shared>,
    Path(namespace): Path<String>,
    RawQuery(query): RawQuery,
) -> Response {
    let query = query.unwrap_or_default().replace("%3D", "=");
    let job = query.strip_prefix("labelSelector=job-name=").unwrap_or_default().to_owned();
    apply_and_respond(&cluster, |cluster| {
        let pods = cluster.pods.iter().filter(|((of, _), _)| *of == namespace);
        let pods = pods
            .map(|(_, pod)| pod)
            .filter(|pod| pod["metadata"]["labels"]["job-name"] == job.as_str());
        (StatusCode::OK, json!({ "kind": "PodList", "items": pods.cloned().collect::<Vec<_>>() }))
    })
}

/// The log names the run, and has a second line once the pod has ended. It is followed until then.
async fn log(State(cluster): State<Shared>, Path(key): Path<(String, String)>) -> Response {
    let Some(pod) = cluster.borrow().pods.get(&key).cloned() else {
        return apply_and_respond(&cluster, |_| not_found());
    };
    let env = pod["spec"]["containers"][0]["env"].as_array().cloned().unwrap_or_default();
    let run =
        env.iter().find(|variable| variable["name"] == "SCHED_RUN").cloned().unwrap_or_default();
    let first = format!("runs {}\n", run["value"].as_str().unwrap_or_default());
    let mut changes = cluster.subscribe();
    let has_ended = move |cluster: &Cluster| {
        cluster.pods.get(&key).is_none_or(|pod| pod["status"]["phase"] != "Running")
    };
    let second = async move {
        // The server lives as long as this stream.
        let _ = changes.wait_for(has_ended).await;
        Ok::<_, io::Error>(Bytes::from_static(b"done\n"))
    };
    let first = stream::once(async move { Ok(Bytes::from(first)) });
    Response::new(Body::from_stream(first.chain(stream::once(second))))
}
