use std::io::ErrorKind;
use std::net::{IpAddr, TcpListener};

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

fn client(rule: &str) -> Client {
    sched_trust::install_crypto_provider();
    cached_client(Some(rule.parse().unwrap())).unwrap()
}

#[tokio::test]
async fn forbidden_address_is_not_dialled_in_any_notation() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let port = listener.local_addr().unwrap().port();

    for host in [
        "127.0.0.1",
        "127.1",
        "2130706433",
        "0x7f000001",
        "0177.0.0.1",
        "127.0.0.1.",
        "%31%32%37.0.0.1",
        "①②⑦.0.0.1",
        "0.0.0.0",
        "localhost",
        "[::1]",
        "[::ffff:127.0.0.1]",
        "[::ffff:0:7f00:1]",
        "[::7f00:1]",
        "[64:ff9b::7f00:1]",
        "[2002:7f00:1::]",
    ] {
        for scheme in ["http", "https"] {
            let sent = client("public").get(format!("{scheme}://{host}:{port}/")).send().await;
            let reason = format_error_chain(&sent.unwrap_err());
            assert!(reason.contains("its rule is http public"), "{scheme} {host}: {reason}");
        }
    }

    let connection = listener.accept().map(|_| ()).map_err(|e| e.kind());
    assert_eq!(connection, Err(ErrorKind::WouldBlock));
}

#[tokio::test]
async fn redirect_is_returned_and_not_followed() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let served = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut request = [0; 4096];
        let _ = stream.read(&mut request).await.unwrap();
        let answer =
            "HTTP/1.1 302 Found\r\nLocation: http://169.254.169.254/\r\nContent-Length: 0\r\n\r\n";
        stream.write_all(answer.as_bytes()).await.unwrap();
    });

    for name in [format!("http://{address}"), format!("http://localhost:{}", address.port())] {
        // The second request finds nobody. Its address is allowed, so it is dialled.
        match client("private").get(name).send().await {
            Ok(answer) => assert_eq!(answer.status(), 302),
            Err(e) => assert!(!format_error_chain(&e).contains("does not allow"), "{e}"),
        }
    }
    served.await.unwrap();
}

#[test]
fn resolved_addresses_are_filtered_to_allowed_ones() {
    let found = |addresses: &[&str]| -> Vec<SocketAddr> {
        let address = |text: &&str| (text.parse::<IpAddr>().unwrap(), 0).into();
        addresses.iter().map(address).collect()
    };
    let mixed = found(&["10.0.0.1", "8.8.8.8", "169.254.169.254", "2001:4860:4860::8888"]);
    let public = found(&["8.8.8.8", "2001:4860:4860::8888"]);
    assert_eq!(filter_allowed(&EgressRule::PUBLIC, mixed.into_iter()).unwrap(), public);
    let refused = filter_allowed(&EgressRule::PUBLIC, found(&["10.0.0.1", "::1"]).into_iter());
    let reason = refused.unwrap_err().to_string();
    assert!(reason.contains("10.0.0.1, which is private"), "{reason}");
}

#[test]
fn proxy_gets_no_request_that_could_escape_the_rule() {
    for (rule, url, found, expected) in [
        (None, "http://example.org", "", true),
        (None, "http://example.org", "169.254.169.254", false),
        (None, "http://169.254.169.254", "", false),
        (None, "http://localhost", "127.0.0.1", false),
        (Some("public"), "https://example.org", "8.8.8.8", true),
        (Some("public"), "https://example.org", "8.8.8.8 10.0.0.1", false),
        (Some("public"), "https://example.org", "", false),
        (Some("public"), "http://example.org", "8.8.8.8", false),
        (Some("10.0.0.0/8"), "https://example.org", "10.0.0.1", false),
        (Some("10.0.0.0/8"), "http://10.0.0.1", "10.0.0.1", true),
    ] {
        let rules = NamespaceRules {
            http: rule.map(|rule| rule.parse().unwrap()),
            ..NamespaceRules::default()
        };
        let found: Vec<_> =
            found.split_whitespace().map(|ip| SocketAddr::new(ip.parse().unwrap(), 0)).collect();

        assert_eq!(
            may_use_proxy(&rules, &Url::parse(url).unwrap(), &found),
            expected,
            "{rule:?} {url} {found:?}"
        );
    }
}
