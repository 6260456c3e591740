//! Storage tests that need a real disk. They are one binary, because each binary links RocksDB.
#![allow(clippy::unwrap_used, reason = "a test that fails should say where")]

mod conformance;
mod crash;
mod damage;
mod dir;
mod full;
mod log;
mod queue;
mod snapshot;
mod state;
mod support;
