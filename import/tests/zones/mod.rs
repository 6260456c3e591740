//! Time zone data that does not depend on the machine.

use jiff::tz::{TimeZone, TimeZoneDatabase};
use sched_core::schedule::Zones;

pub(crate) struct BundledZones(TimeZoneDatabase);

impl BundledZones {
    pub(crate) fn new() -> Self {
        Self(TimeZoneDatabase::bundled())
    }
}

impl Zones for BundledZones {
    fn zone(&self, name: &str) -> Option<TimeZone> {
        self.0.get(name).ok()
    }
}
