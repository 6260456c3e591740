//! Verbs that manage access control: logins, tokens, single sign-on, rules of namespaces, secrets,
//! cluster keys and the audit log.

pub(super) mod audit;
pub(super) mod contexts;
pub(super) mod login;
pub(super) mod namespaces;
pub(super) mod secrets;
pub(super) mod sso;
pub(super) mod tokens;
pub(super) mod trust;
