//! Restricts the IP addresses that HTTP tasks and webhooks may reach.
//!
//! Tasks are untrusted, but they run next to services that trust any caller on their network.
//! Examples are databases, and the cloud metadata services that give out credentials. Checking host
//! names would not help, because the owner of a name decides what it resolves to. So the check
//! applies to IP addresses: to a literal address in the URL, and to each resolved address just
//! before it is dialled.
//!
//! An [`EgressRule`] consists of a *scope* (`public`, `private` or neither) and of listed ranges.
//! What it takes to allow an address depends on the kind of address:
//!
//! | Address | Allowed by |
//! |---------|------------|
//! | Special, such as a metadata service | Only a listed range within that special range |
//! | Private or loopback | The scope `private`, or a listed range |
//! | Public | Either scope, or a listed range |
//! | Any other IPv6 address | A listed range |
//!
//! An IPv6 address that embeds an IPv4 address is judged as that IPv4 address, so that it cannot be
//! used to get around a rule.

use core::net::{IpAddr, Ipv6Addr};
use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::error::{Rejection, reject_if};
use crate::limits;

/// A range of IP addresses. IPv4 addresses are stored in their IPv6-mapped form (`::ffff:a.b.c.d`),
/// so that one type covers both families.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Network {
    bits: u128,
    prefix: u8,
}

/// The prefix `::ffff:0:0` that every IPv4 address has in its IPv6-mapped form.
const IPV4_MAPPED_PREFIX: u128 = 0xffff << 32;

/// Returns the bits of an address. An IPv4 address gives the bits of its IPv6-mapped form.
fn to_ipv6_bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

const fn is_v4(bits: u128) -> bool {
    bits >> 32 == IPV4_MAPPED_PREFIX >> 32
}

/// Whether an address can be public. This is true for every IPv4 address, but for IPv6 only within
/// the global unicast range `2000::/3`.
const fn can_be_public(bits: u128) -> bool {
    is_v4(bits) || bits >> 125 == 1
}

impl Network {
    const fn mask(self) -> u128 {
        match self.prefix {
            0 => 0,
            prefix => u128::MAX << (128 - prefix),
        }
    }

    const fn contains(self, address: u128) -> bool {
        (address ^ self.bits) & self.mask() == 0
    }

    const fn contains_network(self, other: Self) -> bool {
        self.prefix <= other.prefix && self.contains(other.bits)
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match Ipv6Addr::from_bits(self.bits).to_ipv4_mapped() {
            Some(address) if self.prefix >= 96 => write!(f, "{address}/{}", self.prefix - 96),
            _ => write!(f, "{}/{}", Ipv6Addr::from_bits(self.bits), self.prefix),
        }
    }
}

impl FromStr for Network {
    type Err = String;

    /// Reads an address, or a range such as `10.0.0.0/8`.
    fn from_str(text: &str) -> Result<Self, String> {
        let invalid =
            || format!("{text:?} is not an address or range; expected for example 10.0.0.0/8");
        let (address, prefix) = match text.split_once('/') {
            Some((address, prefix)) => (address, Some(prefix)),
            None => (text, None),
        };

        let address: IpAddr = address.parse().map_err(|_| invalid())?;
        let prefix_max: u8 = if address.is_ipv4() { 32 } else { 128 };
        let prefix = match prefix {
            Some(prefix) => prefix.parse::<u8>().map_err(|_| invalid())?,
            None => prefix_max,
        };
        if prefix > prefix_max {
            return Err(invalid());
        }

        // The prefix of an IPv4 range grows by the bits that the IPv6-mapped form puts in front.
        let network = Self { bits: to_ipv6_bits(address), prefix: 128 - prefix_max + prefix };
        let aligned = Self { bits: network.bits & network.mask(), ..network };
        if network != aligned {
            return Err(format!("{text:?} is not the beginning of a range; expected {aligned}"));
        }
        Ok(network)
    }
}

/// Special-purpose address ranges, each with a description for error messages. To allow an address
/// in such a range, an egress rule must list exactly that range or a part of it. Listing a wider
/// range is not enough.
const SPECIAL_RANGES: [(&str, &str); 17] = [
    ("0.0.0.0/8", "unspecified"),
    ("100.100.100.200/32", "a cloud metadata service"),
    ("168.63.129.16/32", "a cloud metadata service"),
    ("169.254.0.0/16", "link-local"),
    ("192.0.0.0/24", "reserved"),
    ("192.88.99.0/24", "reserved"),
    ("224.0.0.0/4", "multicast"),
    ("240.0.0.0/4", "reserved"),
    ("::/128", "unspecified"),
    ("64:ff9b:1::/48", "a translation prefix"),
    ("2001::/23", "reserved"),
    ("2001:db8::/32", "reserved"),
    ("3fff::/20", "reserved"),
    ("fd00:ec2::/32", "a cloud metadata service"),
    ("fd20:ce::254/128", "a cloud metadata service"),
    ("fe80::/10", "link-local"),
    ("ff00::/8", "multicast"),
];

/// Private and loopback ranges. The rule `private` allows these ranges in addition to public
/// addresses.
const PRIVATE_RANGES: [(&str, &str); 11] = [
    ("10.0.0.0/8", "private"),
    ("100.64.0.0/10", "private"),
    ("127.0.0.0/8", "loopback"),
    ("172.16.0.0/12", "private"),
    ("192.0.2.0/24", "private"),
    ("192.168.0.0/16", "private"),
    ("198.18.0.0/15", "private"),
    ("198.51.100.0/24", "private"),
    ("203.0.113.0/24", "private"),
    ("::1/128", "loopback"),
    ("fc00::/7", "private"),
];

/// IPv6 ranges whose addresses embed an IPv4 address. The number says how many bits to shift right
/// to extract the IPv4 address.
const IPV4_EMBEDDING_RANGES: [(&str, u32); 5] = [
    // In order: IPv4-mapped, IPv4-translated, IPv4-compatible, NAT64, and 6to4 addresses.
    ("::ffff:0:0/96", 0),
    ("::ffff:0:0:0/96", 0),
    ("::/96", 0),
    ("64:ff9b::/96", 0),
    ("2002::/16", 80),
];

/// Returns the first row of one of the tables above whose range contains the address.
fn find_range<T: Copy>(table: &[(&str, T)], address: u128) -> Option<(Network, T)> {
    table.iter().find_map(|(range, value)| {
        // The tables are constants, and every test of a public address parses all their rows.
        let range: Network = range.parse().expect("built-in ranges are valid");
        range.contains(address).then_some((range, *value))
    })
}

/// Returns the address to check against the egress rules. If `address` is an IPv6 address that
/// embeds an IPv4 address, returns the embedded address.
fn canonical_address(address: IpAddr) -> u128 {
    let bits = to_ipv6_bits(address);
    match find_range(&IPV4_EMBEDDING_RANGES, bits) {
        // Exclude `::` and `::1`. They lie in the IPv4-compatible range, but embed no IPv4 address.
        Some((_, shift)) if bits > 1 => IPV4_MAPPED_PREFIX | ((bits >> shift) & 0xffff_ffff),
        _ => bits,
    }
}

/// The class of addresses that an [`EgressRule`] allows in addition to its listed ranges.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
enum AddressScope {
    /// Only the listed ranges.
    Listed,
    /// The listed ranges and all public addresses.
    Public,
    /// The listed ranges, and all public, private and loopback addresses.
    Private,
}

/// The addresses that a namespace's HTTP tasks and webhooks may reach. In text form, a rule is
/// `public`, `private`, or a list such as `public, 10.1.0.0/16`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EgressRule {
    base: AddressScope,
    networks: BTreeSet<Network>,
}

/// Error for an address that the namespace's egress rule does not allow.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "the namespace does not allow requests to {address}, which is {kind}; its rule is http {reach}"
)]
pub struct ForbiddenAddress {
    address: IpAddr,
    kind: &'static str,
    reach: EgressRule,
}

impl EgressRule {
    /// Public addresses.
    pub const PUBLIC: Self = Self::from_scope(AddressScope::Public);
    /// Public and private addresses, and loopback.
    pub const PRIVATE: Self = Self::from_scope(AddressScope::Private);

    const fn from_scope(base: AddressScope) -> Self {
        Self { base, networks: BTreeSet::new() }
    }

    /// Whether this rule allows all public addresses.
    pub fn allows_public(&self) -> bool {
        self.base >= AddressScope::Public
    }

    /// Checks that this rule allows an IP address. Code that connects to a host name must check
    /// each resolved address, and connect only to addresses that passed.
    ///
    /// # Errors
    /// Fails if the address is forbidden. The error contains the address, its kind (such as
    /// "private") and the rule.
    pub fn check(&self, address: IpAddr) -> Result<(), ForbiddenAddress> {
        let bits = canonical_address(address);
        // IPv4 addresses are stored as IPv6 addresses, so compare the families. Otherwise an IPv6
        // range such as `::/0` would allow all of IPv4.
        let mut listed_ranges = self
            .networks
            .iter()
            .filter(|listed| is_v4(listed.bits) == is_v4(bits) && listed.contains(bits));
        let forbidden = |kind| ForbiddenAddress { address, kind, reach: self.clone() };

        // A special address needs a listed range that lies within its special range.
        if let Some((special_range, kind)) = find_range(&SPECIAL_RANGES, bits) {
            let is_listed = listed_ranges.any(|listed| special_range.contains_network(*listed));
            return if is_listed { Ok(()) } else { Err(forbidden(kind)) };
        }

        // Any other address needs a scope that includes it, or any listed range.
        let (is_in_scope, kind) = match find_range(&PRIVATE_RANGES, bits) {
            Some((_, kind)) => (self.base >= AddressScope::Private, kind),
            None if can_be_public(bits) => (self.allows_public(), "public"),
            None => (false, "reserved"),
        };
        if is_in_scope || listed_ranges.next().is_some() {
            return Ok(());
        }
        Err(forbidden(kind))
    }

    /// Checks the host of a parsed URL, if the host is an IP address. Host names always pass here,
    /// because their addresses are checked when the connection is made.
    ///
    /// # Errors
    /// Fails if the address is forbidden. The error contains the address, its kind (such as
    /// "private") and the rule.
    pub fn check_host(&self, host: &str) -> Result<(), ForbiddenAddress> {
        match host.trim_matches(['[', ']']).parse::<IpAddr>() {
            Ok(address) => self.check(address),
            Err(_) => Ok(()),
        }
    }

    /// Checks that the rule does not list too many ranges.
    pub(crate) fn validate(&self) -> Result<(), Rejection> {
        let count = self.networks.len();
        let count_max = limits::ALLOW_LIST_NAMES_MAX;
        reject_if(
            count > count_max,
            "http",
            format_args!("{count} ranges given, at most {count_max}"),
        )
    }
}

impl fmt::Display for EgressRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = match self.base {
            AddressScope::Listed => Vec::new(),
            AddressScope::Public => vec!["public".to_owned()],
            AddressScope::Private => vec!["private".to_owned()],
        };
        parts.extend(self.networks.iter().map(Network::to_string));

        if parts.is_empty() { f.write_str("none") } else { f.write_str(&parts.join(", ")) }
    }
}

impl FromStr for EgressRule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut rule = Self::from_scope(AddressScope::Listed);
        if text.trim() == "none" {
            return Ok(rule);
        }

        for part in text.split(',').map(str::trim) {
            match part {
                "public" => rule.base = rule.base.max(AddressScope::Public),
                "private" => rule.base = AddressScope::Private,
                range => {
                    let network = range
                        .parse::<Network>()
                        .map_err(|error| format!("{error}, or public, private or none"))?;
                    rule.networks.insert(network);
                }
            }
        }
        Ok(rule)
    }
}

#[cfg(test)]
mod tests;
