//! The settings of the cluster.

use crate::table::Table;
use sched_proto::v1;

/// Lists settings.
pub(crate) fn format_settings_table<'a>(settings: impl Iterator<Item = &'a v1::Setting>) -> String {
    let mut table = Table::new(&["KEY", "VALUE", "BUILT IN", "SET"]);
    for setting in settings {
        let set = if setting.set { "yes" } else { "no" };
        table.add_row([setting.key.clone(), setting.value.clone(), setting.built_in.clone(), set.to_owned()]);
    }
    table.render()
}
