//! Signal handling: which signals stop the daemon, and which it ignores. Without a handler, most
//! signals would kill the daemon immediately.

use std::io::{self, IsTerminal};

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Name of the signal that a process receives when its terminal closes.
pub const SIGHUP_NAME: &str = "HUP";

/// Name of the signal that Ctrl-C sends.
pub const SIGINT_NAME: &str = "INT";

/// Receivers for this process's signals.
#[derive(Debug)]
pub struct Signals {
    /// Receivers for the signals that stop the process: `TERM`, `INT` and `QUIT`.
    stop: [Signal; 3],
    hang_up: Signal,
    /// `USR1` and `USR2`, which this daemon ignores. Many other daemons use them as a request to
    /// reopen log files.
    others: [Signal; 2],
    /// Whether `HUP` stops this process. The field is true if the process was started from a
    /// terminal. Without a terminal, `HUP` comes from log rotation or a reload, and is ignored. A
    /// second stop signal normally forces an immediate exit. `HUP` never has that effect, because a
    /// closing terminal sends it several times.
    hang_up_stops: bool,
}

impl Signals {
    /// Installs the signal handlers.
    ///
    /// # Errors
    /// Fails if the system refuses to install a handler.
    pub fn install() -> io::Result<Self> {
        Ok(Self {
            stop: [
                signal(SignalKind::terminate())?,
                signal(SignalKind::interrupt())?,
                signal(SignalKind::quit())?,
            ],
            hang_up: signal(SignalKind::hangup())?,
            others: [signal(SignalKind::user_defined1())?, signal(SignalKind::user_defined2())?],
            hang_up_stops: io::stdin().is_terminal(),
        })
    }

    /// Waits for a signal that tells the process to stop, and returns the signal's name.
    pub async fn wait_for_stop(&mut self) -> &'static str {
        let name = self.next_stop_signal().await;
        self.hang_up_stops = false;
        name
    }

    async fn next_stop_signal(&mut self) -> &'static str {
        loop {
            let [terminate, interrupt, quit] = &mut self.stop;
            let [usr1, usr2] = &mut self.others;

            let ignored = tokio::select! {
                _ = terminate.recv() => return "TERM",
                _ = interrupt.recv() => return SIGINT_NAME,
                _ = quit.recv() => return "QUIT",
                _ = self.hang_up.recv() => {
                    if self.hang_up_stops {
                        return SIGHUP_NAME;
                    }
                    SIGHUP_NAME
                }
                _ = usr1.recv() => "USR1",
                _ = usr2.recv() => "USR2",
            };

            tracing::info!(
                name = ignored,
                "signal ignored; restart this process to reload its settings"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use rustix::process::{Signal, getpid, kill_process};

    use super::*;

    #[tokio::test]
    async fn repeated_sighup_counts_as_one_stop_signal() {
        let mut signals = Signals { hang_up_stops: true, ..Signals::install().unwrap() };
        let send = |signal| kill_process(getpid(), signal).unwrap();
        send(Signal::HUP);
        assert_eq!(signals.wait_for_stop().await, SIGHUP_NAME);
        // Of two signals that have arrived, either may be taken first.
        for _ in 0..20 {
            send(Signal::HUP);
            send(Signal::TERM);
            assert_eq!(signals.wait_for_stop().await, "TERM", "a second HUP is no second signal");
        }
    }
}
