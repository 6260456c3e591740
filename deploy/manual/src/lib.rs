//! Generates short help, man pages and shell completions from the programs' command-line
//! definitions. `scripts/package.sh` packages the man pages and the completions.
#![forbid(unsafe_code)]

use std::fs;
use std::io;
use std::path::Path;

use clap::{Arg, Command};
use clap_complete::Shell;

/// A program writes its manual if it gets this string as its first argument. The help does not list
/// it as a subcommand, because users do not need it.
const WRITE_MANUAL_ARG: &str = "write-manual";

/// The supported shells, each with the folder into which packages install completion scripts.
const SHELLS: [(Shell, &str); 3] = [
    (Shell::Bash, "bash-completion/completions"),
    (Shell::Fish, "fish/vendor_completions.d"),
    (Shell::Zsh, "zsh/vendor-completions"),
];

/// Returns a function for [`Command::mut_args`] that makes `-h` show only the arguments in
/// `common`. Each entry has an argument's id and a one-line help text. `--help` still shows all
/// texts.
pub fn short_help(common: &'static [(&str, &str)]) -> impl Fn(Arg) -> Arg {
    move |arg| {
        let Some(place) = common.iter().position(|(id, _)| arg.get_id() == id) else {
            let place = common.len() + arg.get_display_order();
            return arg.hide_short_help(true).display_order(place);
        };

        // The original text moves to `--help`, together with the environment variable.
        let mut long_help = arg.get_help().map(ToString::to_string).unwrap_or_default();
        if let Some(variable) = arg.get_env() {
            long_help = format!("{long_help}\n\n[env: {}]", variable.display());
        }

        let (_, one_line_help) = common[place];
        arg.help(one_line_help)
            .long_help(long_help)
            .hide_env(true)
            .help_heading(None::<&str>)
            .display_order(place)
    }
}

/// Writes the manual if this program was started with `write-manual FOLDER`. Returns `None` if it
/// was not.
pub fn write_if_requested(command: impl FnOnce() -> Command) -> Option<io::Result<()>> {
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next()? != WRITE_MANUAL_ARG {
        return None;
    }

    let Some(folder) = arguments.next() else {
        let error = io::Error::new(io::ErrorKind::InvalidInput, "write-manual needs a folder");
        return Some(Err(error));
    };
    Some(write(&command(), Path::new(&folder)))
}

/// Writes man pages and completions into a folder with the structure of `/usr/share`.
fn write(command: &Command, share: &Path) -> io::Result<()> {
    for (shell, folder) in SHELLS {
        let folder = share.join(folder);
        fs::create_dir_all(&folder)?;
        clap_complete::generate_to(shell, &mut command.clone(), command.get_name(), folder)?;
    }

    let folder = share.join("man/man1");
    fs::create_dir_all(&folder)?;
    clap_mangen::generate_to(command.clone(), folder)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manual_has_pages_for_each_subcommand_and_completions_for_each_shell() {
        let command = Command::new("tool").subcommand(Command::new("mend").about("Repairs it"));
        let share = tempfile::tempdir().expect("a folder");
        write(&command, share.path()).expect("written");
        for file in [
            "man/man1/tool.1",
            "man/man1/tool-mend.1",
            "bash-completion/completions/tool.bash",
            "fish/vendor_completions.d/tool.fish",
            "zsh/vendor-completions/_tool",
        ] {
            let text = fs::read_to_string(share.path().join(file)).expect(file);
            assert!(text.contains("mend"), "{file}: {text}");
        }
    }
}
