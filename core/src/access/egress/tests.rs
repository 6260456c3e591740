use std::collections::BTreeMap;

use super::*;

/// Spellings of addresses that tasks must not reach, as hosts of a URL: the kind that the rule
/// `public` names, and the spellings.
const FORBIDDEN: [(&str, &[&str]); 8] = [
    (
        "loopback",
        &[
            "127.0.0.1",
            "127.0.0.1.",
            "127.1",
            "127.0.1",
            "127.255.255.254",
            "2130706433",
            "0x7f000001",
            "0x7F.1",
            "0x7f.0x0.0x0.0x1",
            "0177.0.0.1",
            "017700000001",
            "0177.1",
            "0x7f.1.",
            "127.0.0.0x1",
            "%31%32%37.0.0.1",
            "１２７.０.０.１",
            "127。0。0。1",
            "①②⑦.0.0.1",
            "[::1]",
            "[0:0:0:0:0:0:0:1]",
            "[0000:0000:0000:0000:0000:0000:0000:0001]",
            "[::127.0.0.1]",
            "[::ffff:127.0.0.1]",
            "[::ffff:7f00:1]",
            "[0:0:0:0:0:ffff:127.0.0.1]",
            "[::ffff:0:127.0.0.1]",
            "[64:ff9b::127.0.0.1]",
            "[64:ff9b::7f00:1]",
            "[2002:7f00:1::]",
            "[2002:7f00:1::8]",
        ],
    ),
    (
        "link-local",
        &[
            "169.254.169.254",
            "169.254.169.254.",
            "169.254.43518",
            "169.16689662",
            "2852039166",
            "0xa9fea9fe",
            "0xa9.0xfe.0xa9.0xfe",
            "0251.0376.0251.0376",
            "025177524776",
            "169.254.169.253",
            "169.254.0.1",
            "１６９.２５４.１６９.２５４",
            "[::ffff:169.254.169.254]",
            "[::ffff:a9fe:a9fe]",
            "[::169.254.169.254]",
            "[64:ff9b::a9fe:a9fe]",
            "[64:ff9b::169.254.169.254]",
            "[2002:a9fe:a9fe::1]",
            "[fe80::1]",
            "[febf::a9fe:a9fe]",
        ],
    ),
    (
        "private",
        &[
            "10.0.0.1",
            "167772161",
            "012.0.0.1",
            "172.16.0.1",
            "172.31.255.255",
            "192.168.1.1",
            "192.168.257",
            "0xc0a80101",
            "100.64.0.1",
            "198.18.0.1",
            "[fc00::1]",
            "[fdff:ffff::1]",
            "[::ffff:10.0.0.1]",
            "[64:ff9b::c0a8:101]",
            "[2002:a00:1::]",
        ],
    ),
    (
        "a cloud metadata service",
        &[
            "100.100.100.200",
            "1684301000",
            "168.63.129.16",
            "[fd00:ec2::254]",
            "[fd00:0ec2:0:0:0:0:0:254]",
            "[fd20:ce::254]",
            "[::ffff:168.63.129.16]",
        ],
    ),
    ("unspecified", &["0.0.0.0", "0", "0x0", "0.1", "[::]", "[::ffff:0:0]", "[2002::]"]),
    ("multicast", &["224.0.0.1", "239.255.255.250", "[ff02::1]"]),
    (
        "reserved",
        &[
            "255.255.255.255",
            "4294967295",
            "192.0.0.192",
            "[2001::1]",
            "[fec0::1]",
            "[200::1]",
            "[5f00::1]",
        ],
    ),
    ("a translation prefix", &["[64:ff9b:1::7f00:1]"]),
];

/// Returns the host as the URL parser of the HTTP client does, which is what the client dials.
fn host(spelling: &str) -> String {
    let url = url::Url::parse(&format!("http://{spelling}/"))
        .unwrap_or_else(|e| panic!("{spelling}: {e}"));
    url.host_str().expect("a host").to_owned()
}

#[test]
fn no_spelling_of_a_forbidden_address_is_allowed() {
    let mut count = 0;
    for (kind, spellings) in FORBIDDEN {
        for spelling in spellings {
            let refused =
                EgressRule::PUBLIC.check_host(&host(spelling)).expect_err(spelling).to_string();
            assert!(
                refused.contains(&format!("is {kind}; its rule is http public")),
                "{spelling}: {refused}"
            );
            let private = EgressRule::PRIVATE.check_host(&host(spelling));
            assert_eq!(private.is_ok(), ["private", "loopback"].contains(&kind), "{spelling}");
            count += 1;
        }
    }
    assert!(count >= 80, "{count} spellings");
}

#[test]
fn public_addresses_and_names_are_allowed() {
    for spelling in [
        "1.1.1.1",
        "16843009",
        "9.255.255.255",
        "11.0.0.0",
        "126.255.255.255",
        "128.0.0.1",
        "172.15.255.255",
        "172.32.0.0",
        "192.167.255.255",
        "[2606:4700::1111]",
        "[::ffff:1.1.1.1]",
        "[64:ff9b::101:101]",
        "[2002:101:101::]",
        "example.org",
        "localhost",
        "127.0.0.1.example.org",
    ] {
        assert_eq!(EgressRule::PUBLIC.check_host(&host(spelling)), Ok(()), "{spelling}");
        let listed = EgressRule::from_scope(AddressScope::Listed).check_host(&host(spelling));
        assert_eq!(listed.is_ok(), spelling.ends_with(char::is_alphabetic), "{spelling}");
    }
}

#[test]
fn rule_entries_allow_only_their_own_ranges() {
    // (rule, allowed, refused)
    let rules: BTreeMap<&str, (&[&str], &[&str])> = BTreeMap::from([
        (
            "10.1.0.0/16",
            (&["10.1.2.3", "::ffff:10.1.2.3"][..], &["10.2.0.1", "1.1.1.1", "::1"][..]),
        ),
        ("public, 10.1.0.0/16", (&["10.1.2.3", "1.1.1.1"], &["10.2.0.1"])),
        ("private, 169.254.169.254", (&["169.254.169.254", "127.0.0.1"], &["169.254.169.253"])),
        // A wide entry does not name the special addresses in it.
        (
            "0.0.0.0/0",
            (
                &["10.1.2.3", "1.1.1.1"],
                &["169.254.169.254", "100.100.100.200", "0.0.0.0", "2606::1"],
            ),
        ),
        ("100.64.0.0/10", (&["100.64.0.1"], &["100.100.100.200"])),
        (
            "::/0",
            (
                &["fc00::1", "2606::1", "200::1"],
                &["fe80::1", "fd00:ec2::254", "10.0.0.1", "64:ff9b::a00:1"],
            ),
        ),
        ("fe80::/10", (&["fe80::1"], &["2606::1"])),
        ("none", (&[], &["1.1.1.1", "2606::1"])),
    ]);

    for (rule, (allowed, refused)) in rules {
        let reach: EgressRule = rule.parse().expect(rule);
        assert_eq!(reach.to_string().parse(), Ok(reach.clone()), "{rule}");

        let check = |address: &str| reach.check(address.parse().expect(address));
        for address in allowed {
            assert_eq!(check(address), Ok(()), "{rule}: {address}");
        }
        for address in refused {
            assert!(check(address).is_err(), "{rule}: {address}");
        }
    }
}

#[test]
fn malformed_rules_are_rejected() {
    for (rule, expected) in [
        ("", "for example 10.0.0.0/8"),
        ("intranet", "public, private or none"),
        ("10.0.0.0/33", "for example 10.0.0.0/8"),
        ("10.0.0.0/-1", "for example 10.0.0.0/8"),
        ("10.0.0.1/8", "expected 10.0.0.0/8"),
        ("fc00::1/7", "expected fc00::/7"),
        ("public, none", "public, private or none"),
    ] {
        let problem = rule.parse::<EgressRule>().expect_err(rule);
        assert!(problem.contains(expected), "{rule:?}: {problem}");
    }
}
