//! Deployment tests: each deployment method against the real tool.
//!
//! - `manifests`: Kubernetes' own schemas and `kubectl kustomize` accept the manifests, and every
//!   name, port, path and setting in them, in the compose file, the Dockerfile and the systemd unit
//!   is one that the binary has;
//! - `containers`: the image is built, the compose file is started, a command tries to read the
//!   key, and the leader's container is killed;
//! - `actions`: tasks run containers on Docker and Podman, whose answers are lost while the worker
//!   is killed;
//! - `jobs`: tasks run Jobs of Kubernetes, whose API loses answers while workers are killed;
//! - `chart`: the Helm chart, with its defaults and with every option, is what Kubernetes and the
//!   binary accept;
//! - `observability`: alerts, dashboard and runbook match each other and the metrics of a node.
//!
//! `tests/systemd/` tests the Debian package, and `tests/kubernetes/` the chart and Jobs on a real
//! Kubernetes.
//!
//! A test that cannot run on this machine prints the reason. With `CI=true`, it fails.
//!
//! Tier: prove.

mod actions;
mod chart;
mod containers;
mod jobs;
mod manifests;
mod observability;
mod sandbox;
mod support;
