//! Tests with full replicas in one process: real RocksDB in temporary folders, real sockets on the
//! loopback interface.

mod bootstrap;
mod cluster;
mod faults;
mod membership;
mod strangers;
mod suite;
mod support;
