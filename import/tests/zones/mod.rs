//! Time zone data that does not depend on the machine.

use jiff::tz::{TimeZone, TimeZoneDatabase};
use sched_core::schedule::Zones;

pub(crate) struct BundledZones;

impl Zones for BundledZones {
    fn zone(&self, name: &str) -> Option<TimeZone> {
        TimeZoneDatabase::bundled().get(name).ok()
    }
}
