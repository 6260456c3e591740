//! Builds the action that starts the service of a timer.
//!
//! The action asks systemd to start the service, as the timer does. So the service keeps its user,
//! environment files, sandbox, conditions and dependencies, and later changes to its files take
//! effect.

use sched_proto::action::CommandAction;

use super::unit::{Manager, Unit};

/// Starts the service `$0` of the manager `$1`, waits for its end, and prints its lines of the
/// journal. A cancel stops the service.
const SCRIPT: &str = "\
    export XDG_RUNTIME_DIR=/run/user/$(id -u); since=$(date +@%s.%6N)\n\
    trap 'systemctl $1 stop -- \"$0\"' TERM\n\
    systemctl $1 start --wait --quiet -- \"$0\" & wait $!; code=$?\n\
    journalctl --sync 2>/dev/null; \
    journalctl ${1#--system} --quiet --output cat --unit \"$0\" --since $since; \
    exit $code";

/// Returns the action that starts the service `name`, or the reason why a task cannot start it.
pub(super) fn build_start_action(
    name: &str,
    unit: &Unit,
    manager: Manager<'_>,
) -> Result<CommandAction, String> {
    // systemd refuses `systemctl start` for the first kind of service. The second kind stays active
    // after its command has ended, so `--wait` would not return.
    if unit.flag("Unit", "RefuseManualStart") || unit.flag("Service", "RemainAfterExit") {
        return Err(format!("starts {name}, which has RefuseManualStart or RemainAfterExit"));
    }

    let (flag, user) = match manager {
        Manager::System => ("--system", "root"),
        Manager::User(Some(user)) => ("--user", user),
        Manager::User(None) => {
            let reason = "is a unit of a user whom its path does not name; --user names the user";
            return Err(reason.to_owned());
        }
    };

    let argv = ["/bin/sh", "-c", SCRIPT, name, flag].map(str::to_owned).into();
    Ok(CommandAction { argv, user: Some(user.to_owned()), ..CommandAction::default() })
}

/// Replaces the specifiers that stand for a part of the unit's name. Others stay as they are.
pub(super) fn expand_specifiers(text: &str, unit: &str) -> String {
    let stem = unit.rsplit_once('.').map_or(unit, |(stem, _)| stem);
    let (prefix, instance) = stem.split_once('@').unwrap_or((stem, ""));
    let path = instance.replace('-', "/").replace("\\x2d", "-");
    let values = [("%n", unit), ("%N", stem), ("%p", prefix), ("%i", instance), ("%I", &path)];

    let mut text = text.to_owned();
    for (specifier, value) in values {
        text = text.replace(specifier, value);
    }
    text
}
