use std::path::Path;

use sched_worker::config::{WorkerConfig, WorkerSettings};
use sched_worker::executors::SmtpTls;

use super::*;

fn base_settings() -> Settings {
    Settings { data_dir: Some("/tmp/d".into()), ..Settings::default() }
}

#[test]
fn defaults_use_loopback_and_only_data_dir_is_required() {
    let config = Config::resolve(base_settings()).unwrap();
    assert_eq!(config.listen.to_string(), "127.0.0.1:7400");
    assert_eq!(config.peer_listen.to_string(), "127.0.0.1:7500");
    assert_eq!(
        (config.advertise.as_str(), config.peer_advertise.as_str()),
        ("127.0.0.1:7400", "127.0.0.1:7500")
    );
    assert_eq!(config.name, config.advertise);
    assert!(config.is_local());
    assert!(matches!(
        Config::resolve(Settings::default()),
        Err(ConfigError::Missing { setting: "data_dir", .. })
    ));
}

/// Asserts that the changed settings are rejected with a message that begins with `setting` and
/// contains `part`.
#[track_caller]
fn assert_rejected(setting: &str, part: &str, change: impl FnOnce(&mut Settings)) {
    let mut settings = base_settings();
    change(&mut settings);
    let text = match Config::resolve(settings.clone()) {
        Err(e) => e.to_string(),
        Ok(_) => panic!("accepted: {settings:?}"),
    };
    assert!(
        text.starts_with(setting) && text.contains(part),
        "{text:?} should name {setting} and say {part:?}"
    );
}

#[test]
fn invalid_setting_is_rejected_with_its_name() {
    let s = |v: &str| Some(v.to_owned());
    let list = |v: &[&str]| Some(v.iter().map(|s| (*s).to_owned()).collect::<Vec<_>>());

    assert_rejected("token", "not a fingerprint", |settings| {
        settings.token = Some("sched_x_1_y".to_owned().into());
    });
    assert_rejected("tls_cert", "tls_key", |settings| {
        settings.tls_cert = Some("web.crt".into());
    });

    assert_rejected("listen", "host:port", |settings| settings.listen = s("7400"));
    assert_rejected("listen", "host:port", |settings| settings.listen = s("127.0.0.1:99999"));
    assert_rejected("peer_listen", "same", |settings| {
        settings.listen = s("127.0.0.1:1");
        settings.peer_listen = s("127.0.0.1:1");
    });
    assert_rejected("advertise", "host:port", |settings| settings.listen = s("0.0.0.0:1"));
    assert_rejected("advertise", "host:port", |settings| settings.advertise = s("nowhere"));
    assert_rejected("advertise", "host:port", |settings| settings.advertise = s("a b:1"));
    assert_rejected("peer_advertise", "host:port", |settings| {
        settings.peer_advertise = s("x:0");
    });

    assert_rejected("initial_cluster", "host:port", |settings| {
        settings.initial_cluster = list(&["a:1", "b"]);
    });
    assert_rejected("initial_cluster", "twice", |settings| {
        settings.initial_cluster = list(&["a:1", "a:1"]);
    });
    assert_rejected("initial_cluster", "does not contain this node", |settings| {
        settings.initial_cluster = list(&["a:1", "b:1"]);
    });
    assert_rejected("join", "excludes", |settings| {
        settings.initial_cluster = list(&["127.0.0.1:7500"]);
        settings.join = list(&["b:1"]);
    });

    assert_rejected("slots", "at most 10000", |settings| settings.slots = Some(10_001));
    assert_rejected("labels", "key=value", |settings| settings.labels = list(&["gpu"]));
    assert_rejected("labels", "twice", |settings| settings.labels = list(&["a=1", "a=2"]));
    assert_rejected("name", "256", |settings| settings.name = s(&"n".repeat(257)));
    assert_rejected("name", "control", |settings| settings.name = s("a\nb"));

    assert_rejected("smtp_relay", "host:port", |settings| {
        settings.common.smtp_relay = s("mail.example.org");
    });
    assert_rejected("smtp_from", "sched@example.org", |settings| {
        settings.common.smtp_from = s("Sched <sched@example.org>");
    });
    assert_rejected("smtp_user", "smtp_relay", |settings| settings.common.smtp_user = s("u"));
    assert_rejected("smtp_user", "smtp_password_file", |settings| {
        settings.common.smtp_relay = s("mail:587");
        settings.common.smtp_user = s("u");
    });
    assert_rejected("smtp_password_file", "smtp_user", |settings| {
        settings.common.smtp_relay = s("mail:587");
        settings.common.smtp_password_file = Some("/etc/hostname".into());
    });
    assert_rejected("smtp_password_file", "can read", |settings| {
        settings.common.smtp_relay = s("mail:587");
        settings.common.smtp_user = s("u");
        settings.common.smtp_password_file = Some("/no/such/file".into());
    });
    assert_rejected("smtp_tls", "starttls", |settings| {
        settings.common.smtp_relay = s("mail:25");
        settings.common.smtp_tls = Some(SmtpTls::None);
        settings.common.smtp_user = s("u");
        settings.common.smtp_password_file = Some("/etc/hostname".into());
    });
    assert_rejected("smtp_ca", "smtp_relay", |settings| {
        settings.common.smtp_ca = Some("/etc/hostname".into());
    });
    assert_rejected("smtp_ca", "can read", |settings| {
        settings.common.smtp_relay = s("mail:587");
        settings.common.smtp_ca = Some("/no/such/file".into());
    });
    assert_rejected("smtp_ca", "-----BEGIN CERTIFICATE-----", |settings| {
        settings.common.smtp_relay = s("mail:587");
        settings.common.smtp_ca = Some("/etc/hostname".into());
    });
    assert_rejected("smtp_ca", "starttls", |settings| {
        settings.common.smtp_relay = s("mail:25");
        settings.common.smtp_tls = Some(SmtpTls::None);
        settings.common.smtp_ca = Some("/etc/hostname".into());
    });

    for value in ["10ms", "250", "1m"] {
        assert_rejected("election_timeout", "from 50ms to 30s", |settings| {
            settings.election_timeout = s(value)
        });
    }
    assert_rejected("disk_reserve", "512M", |settings| settings.disk_reserve = s("512"));
    assert_rejected("memory", "512M", |settings| settings.memory = s("much"));
    assert_rejected("memory", "from 32M", |settings| settings.memory = s("1M"));
    assert_rejected("connections_max", "at least 1", |settings| {
        settings.connections_max = Some(0);
    });
    assert_rejected("requests_max", "at least 1", |settings| settings.requests_max = Some(0));
    assert_rejected("log", "expected", |settings| settings.common.log = s("a=b=c"));
}

#[test]
fn higher_precedence_source_wins_per_setting() {
    let flags = Settings { listen: Some("127.0.0.1:1".into()), ..Settings::default() };
    let file = Settings { listen: Some("127.0.0.1:2".into()), slots: Some(3), ..base_settings() };
    let config = Config::resolve(flags.or(file)).unwrap();
    assert_eq!((config.listen.port(), config.slots), (1, 3));
}

#[test]
fn non_loopback_addresses_are_accepted() {
    let settings = Settings {
        listen: Some("0.0.0.0:7400".into()),
        peer_listen: Some("0.0.0.0:7500".into()),
        advertise: Some("n1:7400".into()),
        peer_advertise: Some("n1:7500".into()),
        initial_cluster: Some(vec!["n1:7500".into(), " n2:7500".into(), String::new()]),
        ..base_settings()
    };
    let config = Config::resolve(settings).unwrap();
    assert_eq!(config.initial_cluster, ["n1:7500", "n2:7500"]);
    assert_eq!(config.name, "n1:7400");
    assert!(!config.is_local());
}

#[test]
fn cluster_is_local_only_if_all_addresses_are_loopback() {
    let local = |change: fn(&mut Settings)| {
        let mut settings = base_settings();
        change(&mut settings);
        Config::resolve(settings).unwrap().is_private()
    };

    assert!(local(|settings| {
        settings.initial_cluster =
            Some(vec!["127.0.0.1:7500".into(), "localhost:7501".into(), "[::1]:7502".into()]);
    }));
    assert!(local(|settings| settings.join = Some(vec!["127.0.0.1:7501".into()])));
    assert!(!local(|settings| settings.advertise = Some("n1:7400".into())));
    assert!(!local(|settings| settings.web_names = Some(vec!["example.org".into()])));
    assert!(!local(|settings| settings.web_url = Some("https://example.org/sched".into())));
    assert!(local(|settings| settings.web_url = Some("https://127.0.0.1:7400".into())));
    assert!(!local(|settings| {
        settings.initial_cluster = Some(vec!["127.0.0.1:7500".into(), "n2:7500".into()]);
    }));
    // TEST-NET-1, to which nothing is sent.
    assert!(!local(|settings| settings.join = Some(vec!["192.0.2.1:7500".into()])));
}

#[test]
fn a_joining_node_uses_the_address_that_the_others_reach() {
    let settings = Settings { join: Some(vec!["[::1]:7501".into()]), ..base_settings() };
    // Without IPv6 it is the other loopback address.
    let config = Config::resolve(settings).unwrap();
    assert!(config.listen.ip().is_loopback());
    assert_eq!((config.listen.port(), config.peer_listen.port()), (7400, 7500));
    assert_eq!(config.peer_advertise, config.peer_listen.to_string());
}

#[test]
fn the_ports_that_the_system_chose_are_advertised() {
    let settings = Settings {
        listen: Some("127.0.0.1:0".into()),
        peer_listen: Some("127.0.0.1:0".into()),
        peer_advertise: Some("n1:7500".into()),
        ..base_settings()
    };
    let mut config = Config::resolve(settings).unwrap();
    config.set_bound_addresses("127.0.0.1:41".parse().unwrap(), "127.0.0.1:42".parse().unwrap());
    assert_eq!(
        (config.advertise.as_str(), config.peer_advertise.as_str()),
        ("127.0.0.1:41", "n1:7500")
    );
    assert_eq!((config.name.as_str(), config.peer_listen.port()), ("127.0.0.1:41", 42));
}

#[test]
fn files_with_unknown_keys_or_other_types_are_refused_with_their_line() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    for (text, part) in [
        (
            "data_dir = '/d'\nlistn = 'x'",
            "line 2: listn: there is no such setting; did you mean listen?",
        ),
        ("slots = 1\nsmtp_tls = 'x'", "line 2: smtp_tls"),
        ("slots = 'many'", "line 1"),
        ("slots = -1", "line 1"),
        ("= 3", "line 1"),
        ("log_format = 'xml'", "xml"),
    ] {
        std::fs::write(&path, text).unwrap();
        let text = read_toml::<Settings>(&path).unwrap_err().to_string();
        assert!(text.contains(part) && text.contains("node.toml"), "{text}");
    }
    assert!(read_toml::<Settings>(&dir.path().join("none.toml")).is_err());
}

#[test]
fn printed_config_parses_to_same_config() {
    let settings = Settings {
        labels: Some(vec!["zone=a".into(), "disk=ssd".into()]),
        initial_cluster: Some(vec!["127.0.0.1:7500".into()]),
        common: CommonSettings { log_format: Some(LogFormat::Json), ..CommonSettings::default() },
        ..base_settings()
    };
    let config = Config::resolve(settings).unwrap();
    let text = to_toml(&config);
    let again: Settings = toml::from_str(&text).unwrap();
    assert_eq!(Config::resolve(again).unwrap(), config);
    for line in ["# --data-dir, SCHED_DATA_DIR", "# Labels of this node's worker", "slots = 64"] {
        assert!(text.contains(line), "{line:?} in\n{text}");
    }
    assert!(to_json(&config).contains("\"labels\":[\"disk=ssd\",\"zone=a\"]"));
}

#[test]
fn join_tokens_are_never_printed() {
    let token = format!("sched_{}_7_{}", "a".repeat(26), "b".repeat(51) + "a");
    let settings = Settings { token: Some(token.clone().into()), ..base_settings() };
    let config = Config::resolve(settings.clone()).unwrap();
    assert_eq!(config.token.as_ref().unwrap().parse().unwrap().id, 7);
    for text in [to_toml(&config), to_json(&config), format!("{config:?} {settings:?}")] {
        assert!(!text.contains("bbb"), "{text}");
    }
}

#[test]
fn smtp_relay_is_parsed_into_host_port_and_login() {
    let relay = |address: &str, user: Option<&str>| {
        let settings = Settings {
            common: CommonSettings {
                smtp_relay: Some(address.into()),
                smtp_user: user.map(str::to_owned),
                smtp_password_file: user.map(|_| "/etc/hostname".into()),
                ..CommonSettings::default()
            },
            ..base_settings()
        };
        Config::resolve(settings).unwrap().mail.to_relay().unwrap()
    };

    let plain = relay("[::1]:2525", None);
    assert_eq!((plain.host.as_str(), plain.port, plain.tls), ("::1", 2525, SmtpTls::StartTls));
    assert_eq!(plain.login, None);
    let login = relay("mail.example.org:587", Some("u"));
    assert_eq!(login.login, Some(("u".to_owned(), "/etc/hostname".into())));
    assert_eq!(Config::resolve(base_settings()).unwrap().mail.to_relay(), None);
}

#[test]
fn misspelled_environment_variables_are_reported() {
    let names = ["SCHED_LISTEN", "SCHED_LISTN", "SCHED_ENDPOINT", "SCHED_PARAM_X", "PATH"];
    assert_eq!(unknown_variables(names.into_iter().map(str::to_owned)), ["SCHED_LISTN"]);
}

/// Returns a row for each setting of a program. Some texts say what the default is, because it
/// depends on other settings.
fn settings_table_rows(command: &clap::Command, defaults: &toml::Table) -> Vec<String> {
    let row = |arg: &clap::Arg| {
        let help = arg.get_long_help().or(arg.get_help());
        let help = help.map(ToString::to_string).unwrap_or_default();
        let default = defaults.get(arg.get_id().as_str());
        let default =
            default.filter(|_| !help.contains("Default:") && !help.contains("no default"));
        let default = default.map(|value| value.to_string().replace(['"', '[', ']'], ""));
        let default = default.filter(|value| !value.is_empty());
        let default = default.map(|value| format!("`{value}`")).unwrap_or_default();
        let value = arg.get_value_names().map(|names| names.join(" ")).unwrap_or_default();
        let flag = arg.get_long().unwrap_or_default();
        format!("| `--{flag} {value}` | {default} | {help} |\n").replace("|  |", "| |")
    };
    command.get_arguments().filter(|arg| !arg.is_hide_set()).map(row).collect()
}

#[test]
fn settings_doc_page_lists_every_setting() {
    const HEAD: &str = "| setting | default | meaning |\n|---|---|---|\n";
    const MARK: &str = "from the programs themselves. -->\n\n";
    let node = toml::Table::try_from(Config::resolve(base_settings()).unwrap()).unwrap();
    let node = settings_table_rows(&settings_command(), &node);

    let settings = WorkerSettings {
        data_dir: Some("/tmp/d".into()),
        join: Some(vec!["node1:7400".into()]),
        ..WorkerSettings::default()
    };
    let mut worker = toml::Table::try_from(WorkerConfig::resolve(settings).unwrap()).unwrap();
    // It has no default.
    worker.remove("join");
    let worker = settings_table_rows(
        &WorkerSettings::augment_args(clap::Command::new("schedworker")),
        &worker,
    );

    let (shared, own): (Vec<_>, Vec<_>) = worker.into_iter().partition(|row| node.contains(row));
    let shared: Vec<&str> = shared
        .iter()
        .filter_map(|row| row.split(['`', ' ']).find(|word| word.starts_with("--")))
        .collect();
    let listed = format!(
        "## Nodes\n\n\
         {HEAD}{}\n\
         ## Stand-alone workers\n\n\
         These are as for nodes: `{}`. The others:\n\n\
         {HEAD}{}",
        node.concat(),
        shared.join("`, `"),
        own.concat()
    );
    assert!(!listed.contains("/tmp/d"), "the data folder has no default");

    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/settings.md");
    let page = std::fs::read_to_string(&path).unwrap();
    let (text, found) = page.split_once(MARK).unwrap();
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(&path, format!("{text}{MARK}{listed}")).unwrap();
        return;
    }
    assert_eq!(found, listed, "run `make golden` and read the diff");
}

#[test]
fn help_texts_contain_no_rustdoc_links() {
    for argument in settings_command().get_arguments() {
        let help = argument.get_long_help().or(argument.get_help());
        let help = help.map(ToString::to_string).unwrap_or_default();
        assert!(!help.contains("<http") && !help.contains("]("), "{}: {help}", argument.get_id());
    }
}
