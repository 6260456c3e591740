//! Tests of the nodes themselves: how they form and join a cluster, and how they handle wrong
//! clocks and wrong data folders.

mod blocked_log;
mod clocks;
mod damage;
mod formation;
mod members;
mod misplaced;
mod old_copies;
