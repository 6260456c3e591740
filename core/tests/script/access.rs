//! Lines about access: who asks for a command, and changes of access records.

use std::fmt::Write;

use sched_core::access::{
    AccessToken, AllowList, AuditLine, AuditOutcome, ClusterKeyRecord, EncryptedValue, Namespace,
    NamespaceRules, NewToken, Principal, Refusal, Rights, Role, Secret, TokenExchangeTerms,
};
use sched_core::api_method::ApiMethod;
use sched_core::command::AccessChange;
use sched_core::tables::codec::{Kind, decode};
use sched_core::tables::{AuditLogPart, Key, MemTables, Table, View, keys, read_record};
use sched_core::{Command, NodeId};

use super::words::Line;

/// `as=7` is the holder of token 7. Without it, client calls come from an admin, and everything
/// else from the leader.
pub(super) fn principal(line: &Line<'_>, command: &Command) -> Principal {
    match (line.number("as"), command.method()) {
        (Some(id), _) if line.verb != "refused" => Principal::Token(id),
        _ if line.has("by-leader") => Principal::Leader,
        (_, ApiMethod::Internal | ApiMethod::Connect | ApiMethod::WriteStep) => Principal::Leader,
        _ => Principal::Key {
            epoch: u32::try_from(line.number("epoch").unwrap_or(0)).expect("an epoch"),
        },
    }
}

fn parse_allow_list(line: &Line<'_>, key: &str) -> AllowList {
    let names = line.options.get(key).map(|names| names.split(','));
    names.map_or(AllowList::ANY, |names| {
        AllowList::from_names(names.filter(|name| !name.is_empty()))
    })
}

fn sealed_value(line: &Line<'_>) -> EncryptedValue {
    EncryptedValue {
        epoch: u32::try_from(line.number("key").unwrap_or(0)).expect("an epoch"),
        salt: [1; 16],
        ciphertext: vec![2; 16],
    }
}

/// `shop/db` or `db`.
fn parse_secret_name(word: &str) -> (String, String) {
    let (namespace, name) = word.split_once('/').unwrap_or(("default", word));
    (namespace.to_owned(), name.to_owned())
}

/// Returns the change of access records that a line describes.
pub(super) fn parse_access_change(line: &Line<'_>) -> Option<AccessChange> {
    let word = |i: usize| *line.plain.get(i).unwrap_or_else(|| panic!("{} needs more", line.verb));
    let number = |i: usize| word(i).parse::<u64>().expect("a number");
    Some(match line.verb {
        "token" => AccessChange::CreateToken(token(line, word(0))),
        "revoke" => AccessChange::RevokeToken { id: number(0) },
        "login" => AccessChange::Login { hash: [1; 32], lifetime_ms: None },
        "enter" => AccessChange::Enter { node: NodeId(number(0)) },
        "namespace" => AccessChange::SetNamespace {
            namespace: word(0).into(),
            rules: Box::new(NamespaceRules {
                actions: parse_allow_list(line, "actions"),
                tasks_max: line.number("tasks_max"),
                running_max: line.number("running_max"),
                notify: Vec::from_iter(line.options.get("notify").map(|name| (*name).to_owned())),
                ..NamespaceRules::default()
            }),
            generation: line.number("gen"),
        },
        "delete-namespace" => AccessChange::DeleteNamespace { namespace: word(0).into() },
        "secret" => {
            let (namespace, name) = parse_secret_name(word(0));
            AccessChange::SetSecret {
                namespace,
                name,
                version: line.number("version").unwrap_or(1),
                value: sealed_value(line),
                hosts: parse_allow_list(line, "hosts"),
            }
        }
        "channel" => AccessChange::SetChannel {
            name: word(0).into(),
            format: word(1).parse().expect("a format"),
            destination: String::new(),
            version: line.number("version").unwrap_or(1),
            address: sealed_value(line),
        },
        "delete-channel" => AccessChange::DeleteChannel { name: word(0).into() },
        "delete-secret" => {
            let (namespace, name) = parse_secret_name(word(0));
            AccessChange::DeleteSecret { namespace, name }
        }
        "seal-again" => {
            let (namespace, name) = parse_secret_name(word(0));
            AccessChange::SealAgain {
                namespace,
                name,
                version: line.number("version").unwrap_or(1),
                value: sealed_value(line),
            }
        }
        "key" => AccessChange::AddKey {
            fingerprint: [u8::try_from(number(0)).expect("a byte"); 16],
            alone: line.has("alone"),
            revoke_tokens: line.has("revoke-tokens"),
        },
        "key-stored" => AccessChange::KeyStored {
            node: NodeId(number(0)),
            epoch: u32::try_from(number(1)).expect("an epoch"),
        },
        "used" => AccessChange::TokensUsed { ids: (0..line.plain.len()).map(number).collect() },
        "refused" => AccessChange::RequestsRefused(vec![Refusal {
            principal: line.number("as").map(Principal::Token),
            address: Some([10, 0, 0, 9].into()),
            method: ApiMethod::from_name(word(0)).expect("a call"),
            times: number(1),
        }]),
        _ => return None,
    })
}

fn token(line: &Line<'_>, name: &str) -> NewToken {
    let role: Role = line.options.get("role").unwrap_or(&"submitter").parse().expect("a role");
    let exchange = line.number("uses").map(|uses| TokenExchangeTerms {
        uses_left: u32::try_from(uses).expect("a number of uses"),
        lifetime_ms: line.number("then"),
    });
    NewToken {
        name: name.into(),
        hash: [1; 32],
        rights: Rights {
            tasks: AllowList::ANY,
            more: Vec::new(),
            role,
            namespaces: parse_allow_list(line, "namespaces"),
            workers: parse_allow_list(line, "workers"),
            queues: parse_allow_list(line, "queues"),
            labels: parse_allow_list(line, "labels"),
        },
        exchange,
        lifetime_ms: line.number("lifetime"),
        requests_per_second_max: None,
    }
}

/// Shows every access record.
pub(super) fn show(tables: &MemTables, out: &mut String) {
    let scan = |(from, to): (Vec<u8>, Vec<u8>)| {
        tables.scan(Table::Access, &from, &to, 1000).expect("readable")
    };
    for (key, value) in scan(keys::AccessToken::all()) {
        let id = keys::AccessToken::decode(&key).expect("a token");
        let token: AccessToken = decode(Kind::AccessToken, &value).expect("a token");
        let _ = write!(
            out,
            "  token {id} {} {} in {}",
            token.name, token.rights.role, token.rights.namespaces
        );
        if let Some(at) = token.expires_at {
            let _ = write!(out, " until={}", at.as_millis());
        }
        if let Some(exchange) = token.exchange {
            let _ = write!(out, " uses={}", exchange.uses_left);
        }
        if let Some(day) = token.last_used {
            let _ = write!(out, " used={}", day.as_millis());
        }
        let _ = writeln!(out, " by {}", token.by);
    }
    for (key, value) in scan(keys::Namespace::all()) {
        let namespace: Namespace = decode(Kind::Namespace, &value).expect("a namespace");
        let name = keys::Namespace::decode(&key).expect("a name");
        let rules = namespace.rules;
        let _ = writeln!(
            out,
            "  namespace {name} gen={} actions={} http={} tasks_max={:?}",
            namespace.generation,
            rules.actions,
            rules.egress_rule(),
            rules.tasks_max
        );
    }
    for (key, value) in scan(keys::Secret::all()) {
        let (namespace, name) = keys::Secret::decode(&key).expect("a name");
        let secret: Secret = decode(Kind::Secret, &value).expect("a secret");
        let version = secret.version;
        let key = secret.value.epoch;
        let by = secret.by;
        let _ = writeln!(out, "  secret {namespace}/{name} version={version} key={key} by {by}");
    }
    let trust: Option<ClusterKeyRecord> = read_record(tables, &Key::Trust).expect("readable");
    if let Some(trust) = trust {
        let epochs: Vec<&u32> = trust.keys.keys().collect();
        let _ = writeln!(out, "  keys {epochs:?} stored by {:?}", trust.stored_by);
    }
}

/// Shows both parts of the audit log.
pub(super) fn show_audit(tables: &MemTables, out: &mut String) {
    for log in AuditLogPart::ALL {
        let (from, to) = keys::Audit::with(log).all();
        for (_, value) in tables.scan(Table::Audit, &from, &to, 1000).expect("readable") {
            let line: AuditLine = decode(Kind::AuditLine, &value).expect("a line");
            let who = line.principal.map_or("nobody".into(), |principal| principal.to_string());
            let outcome = match line.outcome {
                AuditOutcome::Done => "done".to_owned(),
                AuditOutcome::Refused(times) => format!("refused {times} times"),
            };
            let _ = writeln!(
                out,
                "  {log:?} {} {} {who} {:?} {} {outcome} {:?}",
                line.at.as_millis(),
                line.index,
                line.name,
                line.method.name(),
                line.objects.iter().map(ToString::to_string).collect::<Vec<_>>()
            );
        }
    }
}
