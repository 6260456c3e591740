//! Formats an action as a one-line summary.

use sched_core::text::{mask_passwords, shortened_to};

use crate::action::Action;

/// Maximum number of payload characters shown in the summary.
const PREVIEW_CHARS_MAX: usize = 60;

/// Writes an action in one line, without the passwords of its URLs.
pub fn format_action(action: &Action) -> String {
    match action {
        Action::Command(command) => format_command(&command.argv),
        Action::Container(container) => {
            let command = format_command(&container.command);
            format!("container {} {command}", container.image).trim_end().to_owned()
        }
        Action::Kubernetes(kubernetes) => {
            let job: serde_json::Value =
                serde_json::from_slice(&kubernetes.job).unwrap_or_default();
            let image = &job["spec"]["template"]["spec"]["containers"][0]["image"];
            format!("kubernetes {}", image.as_str().unwrap_or_default()).trim_end().to_owned()
        }
        Action::Watched(watched) => watched.command.clone(),
        Action::Http(http) => format!("{} {}", http.method, mask_passwords(&http.url)),
        Action::Sample(sample) => {
            let outcome = if sample.succeed { "ok" } else { "fail" };
            format!("sample {outcome},{}", sample.duration_ms)
        }
        Action::Mail(mail) => {
            let others = match mail.to.len() {
                0 | 1 => String::new(),
                n => format!(" and {} more", n - 1),
            };
            let first = mail.to.first().map_or("", String::as_str);
            format!("mail {first}{others}: {}", mail.subject)
        }
        Action::Worker(worker) if worker.payload.is_empty() => format!("queue {}", worker.queue),
        Action::Worker(worker) => {
            let payload = String::from_utf8_lossy(&worker.payload);
            format!("queue {}: {}", worker.queue, shortened_to(&payload, PREVIEW_CHARS_MAX))
        }
    }
}

/// Writes a program and its arguments.
fn format_command(words: &[String]) -> String {
    let quoted: Vec<String> = words.iter().map(|word| shell_quote(&mask_passwords(word))).collect();
    quoted.join(" ")
}

/// Quotes an argument for use in a shell, if necessary.
pub fn shell_quote(arg: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "-_./:=@%+,".contains(c);
    if !arg.is_empty() && arg.chars().all(is_plain) {
        arg.to_owned()
    } else {
        format!("'{}'", arg.replace('\'', "'\\''"))
    }
}
