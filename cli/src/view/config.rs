//! The settings of the cluster.

use sched_proto::v1;

use crate::table::Table;

/// Lists settings.
pub(crate) fn format_settings_table<'a>(settings: impl Iterator<Item = &'a v1::Setting>) -> String {
    Table::format(["KEY", "VALUE", "BUILT IN", "SET"], settings, |setting| {
        let set = if setting.set { "yes" } else { "no" };
        [setting.key.clone(), setting.value.clone(), setting.built_in.clone(), set.to_owned()]
    })
}
