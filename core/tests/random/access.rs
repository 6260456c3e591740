//! Random callers, and random changes of access records.

use sched_core::access::{
    AllowList, ClusterKeyRecord, EncryptedValue, NamespaceRules, NewToken, Principal, Refusal,
    Rights, Role, TokenExchangeTerms,
};
use sched_core::api_method::ApiMethod;
use sched_core::command::AccessChange;
use sched_core::tables::{Key, read_record};
use sched_core::{Command, CommandWithOrigin, NodeId, Outcome, Rejection};

use super::World;

impl World {
    fn epoch(&self) -> u32 {
        let trust: Option<ClusterKeyRecord> =
            read_record(&self.tables, &Key::Trust).expect("readable");
        trust.unwrap_or_default().epoch()
    }

    /// Most commands come from those who may ask for them; some from tokens, which may be limited,
    /// revoked, expired or invented.
    pub(super) fn principal(&mut self, command: &Command) -> Principal {
        if self.rng.one_in(4) {
            return Principal::Token(self.rng.below(30));
        }
        match command.method() {
            ApiMethod::Internal | ApiMethod::Connect => Principal::Leader,
            _ => Principal::Key { epoch: self.epoch() },
        }
    }

    fn namespaces(&mut self) -> AllowList {
        let lists = [
            AllowList::ANY,
            AllowList::from_names(["default"]),
            AllowList::from_names(["default", "shop"]),
        ];
        self.rng.pick(&lists).expect("not empty")
    }

    fn token(&mut self) -> NewToken {
        let mut rights = Rights::from_role(self.rng.pick(&Role::ALL).expect("not empty"));
        rights.namespaces = self.namespaces();
        if self.rng.one_in(4) {
            rights.queues = AllowList::from_names(["q0"]);
        }
        NewToken {
            name: "ann".into(),
            hash: [0; 32],
            rights,
            exchange: self
                .rng
                .one_in(3)
                .then_some(TokenExchangeTerms { uses_left: 1, lifetime_ms: Some(5000) }),
            lifetime_ms: self.rng.one_in(3).then(|| 1 + self.rng.below(5000)),
            requests_per_second_max: None,
        }
    }

    pub(super) fn access(&mut self) -> Command {
        let namespace = ["default", "shop"][self.rng.below(2) as usize].to_owned();
        let name = "s".to_owned();
        let version = 1 + self.rng.below(3);
        let value = EncryptedValue { epoch: self.epoch(), salt: [0; 16], ciphertext: vec![0; 4] };
        let change = match self.rng.below(16) {
            0..=4 => AccessChange::CreateToken(self.token()),
            5 | 6 => AccessChange::RevokeToken { id: self.rng.below(30) },
            7 => AccessChange::Login { hash: [0; 32], lifetime_ms: None },
            8 => AccessChange::Enter { node: NodeId(1) },
            9 => AccessChange::SetNamespace {
                namespace,
                rules: Box::new(NamespaceRules {
                    tasks_max: Some(40),
                    ..NamespaceRules::default()
                }),
                generation: None,
            },
            10 => AccessChange::DeleteNamespace { namespace },
            11 => {
                AccessChange::SetSecret { namespace, name, version, value, hosts: AllowList::ANY }
            }
            12 => AccessChange::DeleteSecret { namespace, name },
            13 => AccessChange::SealAgain { namespace, name, version, value },
            14 => AccessChange::AddKey {
                fingerprint: [self.rng.below(3) as u8; 16],
                alone: self.rng.one_in(2),
                revoke_tokens: self.rng.one_in(8),
            },
            _ => AccessChange::RequestsRefused(vec![Refusal {
                principal: Some(Principal::Token(self.rng.below(30))),
                address: None,
                method: ApiMethod::Submit,
                times: 3,
            }]),
        };
        Command::Access(Box::new(change))
    }

    /// Checks that no command under a revoked token has an effect.
    pub(super) fn check_revocations(&mut self, items: &[CommandWithOrigin], outcomes: &[Outcome]) {
        for (item, outcome) in items.iter().zip(outcomes) {
            if let Principal::Token(id) = item.principal
                && self.revoked.contains(&id)
            {
                let is_refused = matches!(
                    outcome.reply,
                    Err(Rejection::Unauthenticated { .. } | Rejection::WrongTerm { .. })
                );
                assert!(is_refused, "{item:?} under a revoked token: {outcome:?}");
            }
            if let Command::Access(change) = &item.command
                && let AccessChange::RevokeToken { id } = **change
                && outcome.reply.is_ok()
            {
                self.revoked.insert(id);
            }
        }
    }
}
