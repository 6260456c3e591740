//! Tests of promised figures: rates, lateness, gaps during failover, many workers. `make prove`
//! runs them one after the other in an optimised build, since other work would distort the
//! measurements.
//!
//! Tier: prove.

mod backup;
mod balancer;
mod busy;
mod catch_up;
mod figures;
mod flood;
mod kills;
mod many;
mod metrics;
