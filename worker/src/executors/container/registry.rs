//! Reads credentials for image registries from the file that `docker login` writes for this
//! process's user.

use std::collections::BTreeMap;
use std::path::PathBuf;

use bollard::auth::DockerCredentials;
use data_encoding::BASE64;
use serde::Deserialize;

/// The key under which Docker's `config.json` stores the credentials for Docker Hub.
const DOCKER_HUB: &str = "https://index.docker.io/v1/";

#[derive(Deserialize)]
struct Config {
    auths: BTreeMap<String, Login>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Login {
    auth: String,
}

/// Returns the stored credentials for an image's registry, if any. Does not find credentials that
/// an external credential helper stores.
pub(super) fn credentials(image: &str) -> Option<DockerCredentials> {
    let folder = match std::env::var_os("DOCKER_CONFIG") {
        Some(folder) => PathBuf::from(folder),
        None => PathBuf::from(std::env::var_os("HOME")?).join(".docker"),
    };
    let config = std::fs::read_to_string(folder.join("config.json")).ok()?;
    find_login(&config, image)
}

/// Looks up the credentials for an image's registry in the text of a `config.json`.
fn find_login(config: &str, image: &str) -> Option<DockerCredentials> {
    let config: Config = serde_json::from_str(config).ok()?;
    let registry = match image.split_once('/') {
        Some((host @ ("docker.io" | "index.docker.io"), _)) if !config.auths.contains_key(host) => {
            DOCKER_HUB
        }
        Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => host,
        _ => DOCKER_HUB,
    };

    // A login is stored as `name:password`, in Base64.
    let encoded = &config.auths.get(registry)?.auth;
    let decoded = BASE64.decode(encoded.as_bytes()).ok()?;
    let login = String::from_utf8(decoded).ok()?;
    let (name, password) = login.split_once(':')?;

    Some(DockerCredentials {
        username: Some(name.to_owned()),
        password: Some(password.to_owned()),
        serveraddress: Some(registry.to_owned()),
        ..DockerCredentials::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_is_selected_by_image_registry() {
        let login = |text: &str| format!(r#"{{"auth": "{}"}}"#, BASE64.encode(text.as_bytes()));
        let ghcr = login("ann:a:b");
        let hub = login("bob:c");
        let auths = format!(r#"{{"ghcr.io": {ghcr}, "{DOCKER_HUB}": {hub}, "x.io": {{}}}}"#);
        let config = format!(r#"{{"auths": {auths}, "credsStore": "x"}}"#);
        let name = |image: &str| {
            find_login(&config, image).and_then(|found| found.username.zip(found.password))
        };
        let pair = |name: &str, password: &str| Some((name.to_owned(), password.to_owned()));

        assert_eq!(name("ghcr.io/acme/backup:1.4"), pair("ann", "a:b"));
        assert_eq!(name("alpine"), pair("bob", "c"));
        assert_eq!(name("docker.io/acme/backup"), pair("bob", "c"));
        assert_eq!(name("x.io/a"), None);
        assert_eq!(name("y.io/a"), None);
        assert!(find_login("{", "alpine").is_none());
    }
}
