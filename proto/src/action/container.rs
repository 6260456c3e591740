//! Validates container actions.

use sched_core::text::truncate_for_message;
use sched_core::{Rejection, limits};

use super::{
    ContainerAction, ContainerLimits, PullPolicy, Volume, check_environment, check_memory_limit,
    check_secret_refs,
};
use crate::limits::check_count;

/// Network name that makes a container share the network of the worker's machine.
pub const HOST_NETWORK: &str = "host";

impl Volume {
    /// Whether the source is a path on the worker, rather than a named Docker or Podman volume.
    pub fn is_path(&self) -> bool {
        self.source.starts_with('/')
    }
}

/// Validates a container action, and normalizes its pull policy and limits.
pub(super) fn check_and_normalize(action: &mut ContainerAction) -> Result<(), Rejection> {
    check_image_name("action.image", &action.image)?;
    let mut words = action.command.iter().chain(&action.entrypoint);
    if words.any(|word| word.contains('\0')) {
        return Err(Rejection::invalid("action.command", "contains a zero byte"));
    }

    check_environment(&action.env, &action.secret_env)?;
    // A container has no input, neither a secret nor a plain one.
    check_secret_refs("action.secret_env", &action.secret_env, None, &[])?;

    if let Some(dir) = &action.dir
        && !is_safe_absolute_path(dir)
    {
        let message = format!("{dir:?} is not an absolute path in the container");
        return Err(Rejection::invalid("action.dir", message));
    }
    if let Some(user) = &action.user
        && !is_name(user, b"._-:")
    {
        let user = truncate_for_message(user);
        let message = format!("{user:?} is not a user; expected for example 1000:1000");
        return Err(Rejection::invalid("action.user", message));
    }

    // Allow no colon in the network name, because `container:NAME` could join the network of any
    // other container.
    if let Some(network) = &action.network
        && !is_name(network, b"._-")
    {
        let network = truncate_for_message(network);
        let message = format!(
            "{network:?} is not a network; expected none, host, or the name of one that the \
             engine has"
        );
        return Err(Rejection::invalid("action.network", message));
    }

    check_count("action.volume", action.volumes.len(), limits::VOLUMES_MAX)?;
    for volume in &action.volumes {
        check_volume(volume)?;
    }

    // Defaults are encoded like absent fields, so that equal actions have equal bytes.
    if action.pull() == PullPolicy::Missing {
        action.set_pull(PullPolicy::Unspecified);
    }
    action.limits = action.limits.filter(|limits| *limits != ContainerLimits::default());
    check_container_limits(&action.limits.unwrap_or_default())
}

/// Rejects image names that no container engine accepts.
pub(super) fn check_image_name(field: &str, name: &str) -> Result<(), Rejection> {
    let is_image = is_name(name, b"._-/:@")
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && !name.contains("..")
        && !name.ends_with(['/', ':', '@']);
    if is_image {
        return Ok(());
    }

    let name = truncate_for_message(name);
    let message = format!(
        "{name:?} is not the name of an image; expected for example ghcr.io/acme/backup:1.4"
    );
    Err(Rejection::invalid(field, message))
}

/// Whether a path is absolute, and has no `..`, zero byte or colon. Container engines read a colon
/// as the end of a path.
fn is_safe_absolute_path(path: &str) -> bool {
    path.starts_with('/')
        && !path.contains(['\0', ':'])
        && !path.split('/').any(|part| part == "..")
}

/// Checks that a volume mounts a safe path or a named volume, at a safe path other than the root.
fn check_volume(volume: &Volume) -> Result<(), Rejection> {
    let source = &volume.source;
    let is_volume_name = is_name(source, b"._-")
        && source.len() > 1
        && source.starts_with(|c: char| c.is_ascii_alphanumeric());
    let is_valid_source = is_safe_absolute_path(source) || is_volume_name;
    let is_valid_target = is_safe_absolute_path(&volume.target) && volume.target != "/";
    if is_valid_source && is_valid_target {
        return Ok(());
    }

    let mount = truncate_for_message(&format!("{source}:{}", volume.target));
    let message = format!(
        "{mount:?} is not a volume; expected for example /srv/backup:/backup, cache:/var/cache or \
         /etc/app:/etc/app:ro"
    );
    Err(Rejection::invalid("action.volume", message))
}

fn check_container_limits(container: &ContainerLimits) -> Result<(), Rejection> {
    check_memory_limit(container.memory_bytes, limits::CONTAINER_MEMORY_BYTES_MIN)?;

    let min = limits::CONTAINER_MILLICPUS_MIN;
    if let Some(millicpus) = container.millicpus
        && millicpus < min
    {
        let message = format!(
            "{millicpus} thousandths of a processor; expected at least {min}, for example 0.5 \
             processors"
        );
        return Err(Rejection::invalid("action.cpus", message));
    }
    Ok(())
}

/// Whether `text` has 1 to `NAME_BYTES_MAX` bytes, and contains only ASCII letters, digits and
/// characters from `punctuation`.
fn is_name(text: &str, punctuation: &[u8]) -> bool {
    (1..=limits::NAME_BYTES_MAX).contains(&text.len())
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || punctuation.contains(&b))
}

#[cfg(test)]
mod tests {
    use super::super::{Action, SecretRef};
    use super::*;

    fn container(edit: impl Fn(&mut ContainerAction)) -> Action {
        let mut action =
            ContainerAction { image: "alpine".to_owned(), ..ContainerAction::default() };
        edit(&mut action);
        Action::Container(action)
    }

    fn with_volume(source: &str, target: &str) -> Action {
        container(|container| {
            container.volumes.push(Volume {
                source: source.to_owned(),
                target: target.to_owned(),
                read_only: false,
            });
        })
    }

    #[test]
    fn invalid_container_error_names_the_field() {
        let network = |name: &'static str| {
            container(move |container| container.network = Some(name.to_owned()))
        };
        for (action, field) in [
            (container(|_| {}), ""),
            (container(|c| c.image = "ghcr.io:443/a/b_c:1.4@sha256:0a".to_owned()), ""),
            (container(|c| c.image = String::new()), "action.image"),
            (container(|c| c.image = "a b".to_owned()), "action.image"),
            (container(|c| c.image = "a/../b".to_owned()), "action.image"),
            (container(|c| c.image = "--privileged".to_owned()), "action.image"),
            (container(|c| c.dir = Some("work".to_owned())), "action.dir"),
            (container(|c| c.user = Some("1000:1000".to_owned())), ""),
            (container(|c| c.user = Some("a b".to_owned())), "action.user"),
            (network("host"), ""),
            (network("container:other"), "action.network"),
            (with_volume("/srv", "/srv"), ""),
            (with_volume("cache", "/var/cache"), ""),
            (with_volume("/srv/../etc", "/srv"), "action.volume"),
            (with_volume("/srv:ro", "/srv"), "action.volume"),
            (with_volume("../srv", "/srv"), "action.volume"),
            (with_volume("/srv", "/"), "action.volume"),
            (
                container(|c| c.limits.get_or_insert_default().memory_bytes = Some(1024)),
                "action.limit_memory",
            ),
            (container(|c| c.limits.get_or_insert_default().millicpus = Some(1)), "action.cpus"),
            (
                container(|c| drop(c.env.insert("SCHED_RUN".to_owned(), String::new()))),
                "action.env",
            ),
            (
                container(|c| drop(c.secret_env.insert("A".to_owned(), SecretRef::default()))),
                "action.secret_env",
            ),
        ] {
            match action.clone().check_and_encode() {
                Ok(_) => assert_eq!(field, "", "{action:?}"),
                Err(Rejection::Invalid { field: named, .. }) => {
                    assert_eq!(named, field, "{action:?}")
                }
                Err(other) => panic!("{action:?}: {other}"),
            }
        }
    }

    #[test]
    fn equal_containers_have_equal_bytes() {
        let explicit = container(|container| {
            container.set_pull(PullPolicy::Missing);
            container.limits = Some(ContainerLimits::default());
        });
        assert_eq!(explicit.check_and_encode(), container(|_| {}).check_and_encode());
    }
}
