//! The options of cron that the stand-in understands. An operator sets them as `EXTRA_OPTS` in
//! `/etc/default/cron`.

/// The bits of cron's log level.
const LOG_STARTS: u32 = 1;
const LOG_ENDS: u32 = 2;
const LOG_FAILURES: u32 = 4;
const LOG_PROCESS_IDS: u32 = 8;

/// What the stand-in writes to the system's log about each job.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    log_level: u32,
}

impl Default for Options {
    fn default() -> Self {
        Self { log_level: LOG_STARTS }
    }
}

impl Options {
    /// Reads the words of a command line: `-L LEVEL` and `-f`, as in cron(8).
    ///
    /// # Errors
    /// Fails for any other option, because jobs might then not run as they do under cron.
    pub fn parse(words: &[&str]) -> Result<Self, String> {
        let mut options = Self::default();

        let mut words = words.iter().copied();
        while let Some(word) = words.next() {
            let level = match word.strip_prefix("-L") {
                Some("") => words.next().unwrap_or_default(),
                Some(level) => level,
                None if word == "-f" => continue,
                None => return Err(format!("the option {word} of cron is not supported")),
            };
            options.log_level =
                level.parse().map_err(|_| format!("the log level {level:?} is not a number"))?;
        }
        Ok(options)
    }

    pub(crate) fn logs_starts(self) -> bool {
        self.log_level & LOG_STARTS != 0
    }

    pub(crate) fn logs_ends(self) -> bool {
        self.log_level & LOG_ENDS != 0
    }

    pub(crate) fn logs_failures(self) -> bool {
        self.log_level & LOG_FAILURES != 0
    }

    pub(crate) fn logs_process_ids(self) -> bool {
        self.log_level & LOG_PROCESS_IDS != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_log_level_is_understood() {
        for (words, expected) in [
            (&[][..], Some(1)),
            (&["-f", "-L", "15"], Some(15)),
            (&["-L0"], Some(0)),
            (&["-L"], None),
            (&["-l"], None),
        ] {
            let level = Options::parse(words).ok().map(|options| options.log_level);
            assert_eq!(level, expected, "{words:?}");
        }
    }
}
