//! A node whose log output does not move, as with a hung journald or a frozen disk.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;

use rustix::fs::{CWD, Mode, OFlags, mkfifoat};
use sched_tests::{Plan, scenario};

use crate::SCENARIO_TIMEOUT;

// Tier: ci.
#[test]
fn node_works_although_nothing_reads_its_log() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let path = cluster.file("log-pipe");
        mkfifoat(CWD, &path, Mode::RUSR | Mode::WUSR)?;
        let nonblocking = OFlags::NONBLOCK.bits().cast_signed();
        let mut pipe =
            File::options().read(true).write(true).custom_flags(nonblocking).open(&path)?;
        while pipe.write(&[b'x'; 4096]).is_ok() {}

        let redirect = ["sh", "-c", r#"exec "$@" 2>"$0""#, &path.to_string_lossy()];
        cluster.nodes[0].kill9().await?;
        cluster.nodes[0].set_prefix(redirect.map(str::to_owned).to_vec());
        cluster.start(0)?;

        cluster.wait_until_ready().await?;
        cluster.run_sample_task().await?;
        Ok(())
    });
}
