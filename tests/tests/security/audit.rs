//! The audit log has a line for each change, and an exported copy shows whether lines are missing
//! or were changed.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use sched_proto::v1;
use sched_tests::{Cluster, Plan, scenario};
use sha2::{Digest, Sha256};

use crate::{SCENARIO_TIMEOUT, revoke, token};

/// Reads a part of the audit log from its beginning.
pub(super) async fn lines(cluster: &Cluster, part: v1::AuditPart) -> Result<Vec<v1::AuditLine>> {
    let mut access = cluster.nodes[cluster.leader().await?].access_api();
    let mut lines = Vec::new();
    let mut from = 0;
    loop {
        let request = v1::AuditRequest {
            part: part.into(),
            from,
            limit: 1000,
            ..v1::AuditRequest::default()
        };
        let reply = access.audit(request).await.context("the audit log")?.into_inner();
        if reply.lines.is_empty() {
            return Ok(lines);
        }
        lines.extend(reply.lines);
        from = reply.next;
    }
}

/// Returns the hash of a line, as docs/reference/security.md describes it for programs of others.
fn hash(line: &v1::AuditLine) -> Vec<u8> {
    let outcome = match line.refused {
        0 => "done".to_owned(),
        times => format!("refused {times}"),
    };
    let at = line.at_unix_ms.to_string();
    let index = line.log_index.to_string();
    let fields = [&at, &index, &line.principal, &line.name, &line.address, &line.method, &outcome];
    let mut text = fields.map(String::as_str).join("\n");
    for object in &line.object_codes {
        text += &format!("\n{}", object.code);
        for id in &object.ids {
            text += &format!("\t{id}");
        }
    }
    let hash = Sha256::new().chain_update(&line.previous_sha256).chain_update(text);
    hash.finalize().to_vec()
}

/// Whether each line contains the hash of the one before it. The lines must be of one chain.
fn is_complete(lines: &[v1::AuditLine]) -> bool {
    lines.windows(2).all(|pair| pair[1].previous_sha256 == hash(&pair[0]))
}

#[test]
fn missing_and_changed_audit_lines_are_noticed() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let user = token(cluster, "submitter", |request| request.name = "ann".to_owned()).await?;
        for number in 0..5 {
            let name = format!("job-{number}");
            let line = ["enqueue", "--manual", "--name", &name, "--sample", "ok"];
            cluster.cli_as(&user, &line).await?.expect_success()?;
            cluster.cli_as(&user, &["pause", &name, "--note", "canary"]).await?.expect_success()?;
        }
        revoke(cluster, &user).await?;

        let tasks = lines(cluster, v1::AuditPart::Tasks).await?;
        let by = format!("token {}", user.id);
        let own = |call: &str| {
            tasks.iter().filter(|line| line.principal == by && line.method == call).count()
        };
        ensure!(own("Submit") == 5 && own("Pause") == 5, "{tasks:#?}");
        ensure!(tasks.iter().all(|line| line.principal != by || line.name == "ann"), "{tasks:#?}");
        let of_cluster = lines(cluster, v1::AuditPart::Cluster).await?;
        let revoked =
            |line: &&v1::AuditLine| line.method == "RevokeToken" && line.objects == [by.clone()];
        ensure!(of_cluster.iter().filter(revoked).count() == 1, "{of_cluster:#?}");

        let mut chains: BTreeMap<_, Vec<v1::AuditLine>> = BTreeMap::new();
        for line in tasks.into_iter().chain(of_cluster) {
            chains.entry((line.part, line.chain.clone())).or_default().push(line);
        }
        for log in chains.into_values() {
            ensure!(!format!("{log:?}").contains("canary"), "a note is in the log");
            ensure!(is_complete(&log), "{log:#?}");
            // The last line is confirmed only by the next one.
            for place in 0..log.len() - 1 {
                let mut copy = log.clone();
                copy.remove(place);
                ensure!(place == 0 || !is_complete(&copy), "line {place} can be removed");
                for change in CHANGES {
                    let mut copy = log.clone();
                    change(&mut copy[place]);
                    ensure!(!is_complete(&copy), "line {place} can be changed: {:?}", copy[place]);
                }
            }
        }
        Ok(())
    });
}

#[test]
fn logouts_do_not_push_the_changes_of_admins_out_of_the_log() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let viewer = token(cluster, "viewer", |_| {}).await?;
        cluster.client_as(&viewer)?.call(v1::LogoutRequest::default()).await?;
        for (part, expected) in
            [(v1::AuditPart::Cluster, &[][..]), (v1::AuditPart::Tasks, &["Logout"])]
        {
            let mut lines = lines(cluster, part).await?;
            lines.retain(|line| line.principal == format!("token {}", viewer.id));
            ensure!(lines.iter().map(|line| &line.method).eq(expected), "{part:?}: {lines:#?}");
        }
        Ok(())
    });
}

#[test]
fn each_backup_has_a_line_that_says_whether_it_has_the_key() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let admin = token(cluster, "admin", |request| request.name = "ann".to_owned()).await?;
        cluster.cli_as(&admin, &["cluster", "backup", "-"]).await?.expect_success()?;
        for node in [cluster.leader().await?, cluster.follower().await?] {
            cluster.cli_ok_at(node, &["cluster", "backup", "--without-key", "-"]).await?;
        }
        let mut backups = lines(cluster, v1::AuditPart::Cluster).await?;
        backups.retain(|line| line.method == "Backup");
        let said = |line: &v1::AuditLine| format!("{}: {}", line.name, line.objects.concat());
        let without = "admin: state without cluster key";
        ensure!(
            backups.iter().map(said).collect::<Vec<_>>()
                == ["ann: state with cluster key", without, without],
            "{backups:#?}"
        );
        ensure!(backups.iter().all(|line| !line.address.is_empty()), "{backups:#?}");
        Ok(())
    });
}

/// Ways to change a line.
const CHANGES: [fn(&mut v1::AuditLine); 5] = [
    |line| line.at_unix_ms += 1,
    |line| line.name = "bob".to_owned(),
    |line| line.address = "192.0.2.1".to_owned(),
    |line| line.refused += 1,
    |line| line.object_codes.push(v1::AuditObject { code: "spool".to_owned(), ids: Vec::new() }),
];
