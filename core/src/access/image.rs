//! Names of container images in allow lists.

use super::AllowList;

/// Whether a list allows an image. An entry with a tag or digest, such as
/// `ghcr.io/acme/backup:1.4`, allows only that image. A repository, such as `ghcr.io/acme/backup`,
/// allows all its tags. An entry that ends with a slash, such as `ghcr.io/acme/`, allows every
/// image with that prefix.
pub(super) fn is_allowed(list: &AllowList, image: &str) -> bool {
    let image = qualify_image_name(image);
    list.names().is_none_or(|entries| entries.iter().any(|entry| entry_allows(entry, &image)))
}

/// Whether one entry of a list allows an image, which is given by its qualified name.
fn entry_allows(entry: &str, image: &str) -> bool {
    let entry = qualify_image_name(entry);
    let is_prefix = entry.ends_with('/');
    entry == image || entry == repository(image) || (is_prefix && image.starts_with(&entry))
}

/// Expands a short image name as container engines do. For example, `alpine` becomes
/// `docker.io/library/alpine`.
fn qualify_image_name(image: &str) -> String {
    match image.split_once('/') {
        Some(("index.docker.io", name)) => qualify_image_name(&format!("docker.io/{name}")),
        Some(("docker.io", name)) if !name.is_empty() && !name.contains('/') => {
            format!("docker.io/library/{name}")
        }
        Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => image.to_owned(),
        Some(_) => format!("docker.io/{image}"),
        None => format!("docker.io/library/{image}"),
    }
}

/// Returns an image name without its tag and digest.
fn repository(image: &str) -> &str {
    let name = image.split('@').next().unwrap_or(image);

    // Look for the tag only after the last slash, because an earlier colon introduces the
    // registry's port.
    let last_part = name.rfind('/').map_or(0, |slash| slash + 1);
    match name[last_part..].find(':') {
        Some(colon) => &name[..last_part + colon],
        None => name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allow_list_matches_image_repository_or_prefix() {
        for (entry, image, allowed) in [
            ("ghcr.io/acme/backup:1.4", "ghcr.io/acme/backup:1.4", true),
            ("ghcr.io/acme/backup:1.4", "ghcr.io/acme/backup:1.5", false),
            ("ghcr.io/acme/backup", "ghcr.io/acme/backup:1.5", true),
            ("ghcr.io/acme/backup", "ghcr.io/acme/backup:1.5@sha256:0a", true),
            ("ghcr.io/acme/backup", "ghcr.io/acme/backup-evil", false),
            ("ghcr.io/acme/", "ghcr.io/acme/tools/backup", true),
            ("ghcr.io/acme", "ghcr.io/acme/backup", false),
            ("localhost:5000/a", "localhost:5000/a:1", true),
            ("localhost:5000/a", "localhost:5001/a:1", false),
            ("alpine", "docker.io/library/alpine:3", true),
            ("alpine", "docker.io/alpine:3", true),
            ("docker.io/", "acme/backup", true),
            ("alpine", "index.docker.io/alpine:3", true),
            ("index.docker.io/acme/", "acme/backup", true),
            ("docker.io/", "index.docker.io.evil.example/alpine", false),
            ("docker.io/library/", "alpine", true),
            ("acme/", "docker.io/acme/backup", true),
            ("acme/", "evil.example/acme/backup", false),
        ] {
            assert_eq!(
                is_allowed(&AllowList::from_names([entry]), image),
                allowed,
                "{entry}, {image}"
            );
        }

        assert!(
            is_allowed(&AllowList::ANY, "alpine")
                && !is_allowed(&AllowList::from_names::<String>([]), "alpine")
        );
    }
}
