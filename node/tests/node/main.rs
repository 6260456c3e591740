//! Tests of the daemon: the built program, and a node in this process. They share one binary,
//! because each binary links RocksDB.
#![allow(clippy::unwrap_used, reason = "a test that fails should say where")]

mod access;
mod binary;
mod client_port;
mod definitions;
mod joining;
mod notify;
mod observed;
mod one_node;
