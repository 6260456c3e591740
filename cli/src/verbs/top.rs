//! `top`: what needs attention, in the terminal. The rows are those of the dashboard's first page.

use super::{CommandContext, parse_duration_flag, to_core_run_id};
use crate::args::dashboard::TopCommandArgs;
use crate::error::CliError;
use crate::output;
use crate::view::time;
use crate::view::time::format_duration;
use ratatui::Frame;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEventKind};
use ratatui::layout::{Constraint, Layout};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::Text;
use ratatui::widgets::{Paragraph, Row, Table, TableState, Wrap};
use sched_client::{Client, ClientError, v1};
use sched_core::ids::{RunId, TaskRef};
use sched_core::text::is_safe_to_display;
use sched_core::{TaskId, Timestamp};
use sched_document::view::{ProblemView, format_run_id};
use sched_proto::v1::RunState;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval};

/// Running runs that are shown, the longest first.
const ROWS_MAX: u32 = 20;
/// Maximum number of runs among which these are chosen.
const CHECKED_RUNS_MAX: u32 = 1000;
/// Shortest time between updates.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(200);
const KEY_HELP: &str = "↑ ↓ select   Enter output   r retry   c cancel   p pause, resume   q end";

/// A row: a task or a run that needs attention.
#[derive(Clone, Debug)]
struct AttentionRow {
    kind: String,
    task: TaskId,
    run: Option<RunId>,
    name: String,
    text: String,
}

/// Content of the screen.
#[derive(Default)]
struct Screen {
    summary: String,
    is_well: bool,
    items: Vec<AttentionRow>,
    table: TableState,
    /// The last line: keys, a question, or a result.
    message: String,
    /// The run whose cancelling was asked for.
    asked: Option<RunId>,
    /// The output of a run, in place of the rows.
    output: Option<String>,
}

/// The action of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum KeyAction {
    Retry(RunId),
    Cancel(RunId),
    PauseOrResume(TaskId),
    Output(RunId),
    End,
}

pub(super) async fn run_top_command(cluster: &CommandContext, args: &TopCommandArgs) -> Result<(), CliError> {
    let every = parse_duration_flag("--every", &args.every)?;
    if !output::is_terminal() {
        let problem = "this is not a terminal; `schedcli status -o json` and `schedcli list -o json` are for programs";
        return Err(CliError::Usage(problem.to_owned()));
    }
    let mut terminal = ratatui::try_init()?;
    let shown = run_event_loop(&cluster.client, &mut terminal, every.max(REFRESH_INTERVAL_MIN)).await;
    ratatui::restore();
    shown
}

async fn run_event_loop(
    client: &Client,
    terminal: &mut ratatui::DefaultTerminal,
    every: Duration,
) -> Result<(), CliError> {
    let (sender, mut events) = mpsc::unbounded_channel();
    // Reading keys blocks. The thread ends with the process.
    std::thread::spawn(move || {
        while let Ok(event) = event::read() {
            if sender.send(event).is_err() {
                return;
            }
        }
    });
    let mut ticks = interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut screen = Screen::default();
    loop {
        tokio::select! {
            _ = ticks.tick() => screen.update(load_screen_data(client).await),
            event = events.recv() => {
                let Some(event) = event else { return Ok(()) };
                match screen.handle_event(&event) {
                    Some(KeyAction::End) => return Ok(()),
                    Some(wish) => {
                        screen.execute(client, wish).await;
                        screen.update(load_screen_data(client).await);
                    }
                    None => {}
                }
            }
        }
        terminal.draw(|frame| draw(frame, &mut screen))?;
    }
}

type ScreenData = (v1::StatusReply, Vec<AttentionRow>);

async fn load_screen_data(client: &Client) -> Result<ScreenData, ClientError> {
    let running = v1::ListRunsRequest {
        states: vec![RunState::Running.into()],
        limit: CHECKED_RUNS_MAX,
        ..Default::default()
    };
    let (status, running) = tokio::try_join!(client.status(), client.call(running))?;
    let now = time::now();
    let mut items: Vec<AttentionRow> = status.problems.iter().filter_map(problem_row).collect();
    let mut running: Vec<_> = running
        .runs
        .into_iter()
        .filter(|run| status.problems.iter().all(|problem| problem.run != run.id))
        .map(|run| (elapsed_ms(&run, now), run))
        .collect();
    running.sort_by_key(|(ran, _)| std::cmp::Reverse(*ran));
    running.truncate(ROWS_MAX as usize);
    items.extend(running.into_iter().map(|(ran, run)| running_run_row(ran, run)));
    Ok((status, items))
}

/// Removes control characters.
fn strip_controls(text: &str) -> String {
    text.chars().filter(|c| is_safe_to_display(*c)).collect()
}

/// Returns the row of a problem that concerns a task. The summary has the others.
fn problem_row(problem: &v1::Problem) -> Option<AttentionRow> {
    let lines = [time::localize(&problem.text)]
        .into_iter()
        .chain(problem.output.lines().last().map(str::to_owned));
    Some(AttentionRow {
        kind: strip_controls(&problem.kind.to_uppercase()),
        task: TaskId(problem.task?),
        run: problem.run.map(to_core_run_id),
        name: strip_controls(&problem.name),
        text: lines.map(|line| strip_controls(&line)).collect::<Vec<_>>().join("\n"),
    })
}

fn running_run_row(ran: u64, run: v1::Run) -> AttentionRow {
    let id = to_core_run_id(run.id.unwrap_or_default());
    let usual = run
        .usual_ms
        .map(|ms| format!(", usually {}", format_duration(ms)))
        .unwrap_or_default();
    let progress = run.progress.as_ref().and_then(|progress| progress.percent);
    let progress = progress.map(|percent| format!(", {percent} %")).unwrap_or_default();
    AttentionRow {
        kind: "RUNNING".to_owned(),
        task: id.task,
        run: Some(id),
        name: strip_controls(
            run.task_name
                .as_deref()
                .or(run.job_title.as_deref())
                .unwrap_or("a task without a name"),
        ),
        text: strip_controls(&format!(
            "{id} for {}{usual}{progress}, on {}",
            format_duration(ran),
            run.worker
        )),
    }
}

fn elapsed_ms(run: &v1::Run, now: Timestamp) -> u64 {
    run.started_at_unix_ms
        .map_or(0, |since| now.as_millis().abs_diff(since))
}

fn format_summary(status: &v1::StatusReply) -> String {
    let reachable = status.nodes.iter().filter(|node| node.reachable).count();
    let free = u64::from(status.slots).saturating_sub(status.running);
    let general = status.problems.iter().filter(|problem| problem.task.is_none());
    let general: Vec<String> = general.map(|problem| ProblemView::from(problem.clone()).text).collect();
    let health = match status.problems.len() as u64 + status.problems_omitted {
        0 => "The scheduler is healthy.".to_owned(),
        count => format!("Open problems: {count}. {}", strip_controls(&general.join(" "))),
    };
    format!(
        "{} failing, {} paused, {} running. {reachable} of {} nodes, {} workers, {free} of {} slots free.\n{health}",
        status.failing,
        status.paused,
        status.running,
        status.nodes.len(),
        status.workers,
        status.slots
    )
}

impl Screen {
    /// Shows the loaded rows. The selection stays on its task or run.
    fn update(&mut self, loaded: Result<ScreenData, ClientError>) {
        match loaded {
            Ok((status, items)) => {
                let selected = self.selected().map(|item| (item.task, item.run));
                let place = items.iter().position(|item| Some((item.task, item.run)) == selected);
                self.is_well = status.problems.is_empty();
                self.summary = format_summary(&status);
                self.items = items;
                let last = self.items.len().checked_sub(1);
                self.table
                    .select(place.or(self.table.selected().min(last)).or(last.map(|_| 0)));
            }
            Err(error) => {
                self.is_well = false;
                self.summary = strip_controls(&error.to_string().replace('\n', " "));
            }
        }
    }

    fn selected(&self) -> Option<&AttentionRow> {
        self.items.get(self.table.selected()?)
    }

    /// Handles a key. Returns the request to the cluster, if any.
    fn handle_event(&mut self, event: &Event) -> Option<KeyAction> {
        let Event::Key(key) = event else { return None };
        if key.kind != KeyEventKind::Press {
            return None;
        }
        self.message.clear();
        if let Some(run) = self.asked.take() {
            return (key.code == KeyCode::Char('y')).then_some(KeyAction::Cancel(run));
        }
        if self.output.take().is_some() && key.code != KeyCode::Char('q') {
            return None;
        }
        let (run, task) = (
            self.selected().and_then(|item| item.run),
            self.selected().map(|item| item.task),
        );
        match key.code {
            KeyCode::Char('q') | KeyCode::Esc => return Some(KeyAction::End),
            KeyCode::Down | KeyCode::Char('j') => self.table.select_next(),
            KeyCode::Up | KeyCode::Char('k') => self.table.select_previous(),
            KeyCode::Enter | KeyCode::Char('o') => return run.map(KeyAction::Output),
            KeyCode::Char('r') => return run.map(KeyAction::Retry),
            KeyCode::Char('c') => {
                self.asked = run;
                self.message = run.map(|run| format!("Cancel run {run}? y n")).unwrap_or_default();
            }
            KeyCode::Char('p') => return task.map(KeyAction::PauseOrResume),
            _ => {}
        }
        None
    }

    async fn execute(&mut self, client: &Client, wish: KeyAction) {
        let done = match wish {
            KeyAction::Retry(run) => client.retry(run).await.map(|_| format!("Run {run} is tried again.")),
            KeyAction::Cancel(run) => client.cancel(run).await.map(|_| format!("Run {run} is cancelled.")),
            KeyAction::PauseOrResume(task) => pause_or_resume(client, task).await,
            KeyAction::Output(run) => client.run(run).await.map(|reply| {
                let text = String::from_utf8_lossy(&reply.output_tail);
                let lines = text.lines().map(strip_controls).collect::<Vec<_>>();
                self.output = Some(lines.join("\n"));
                let run = reply.run.unwrap_or_default();
                format!(
                    "End of the output of {}: {}",
                    format_run_id(run.id.unwrap_or_default()),
                    run.reason
                )
            }),
            KeyAction::End => Ok(String::new()),
        };
        self.message = strip_controls(&done.unwrap_or_else(|error| error.to_string()));
    }
}

async fn pause_or_resume(client: &Client, id: TaskId) -> Result<String, ClientError> {
    let task = TaskRef::Id(id);
    if client.task(&task).await?.task.is_some_and(|task| task.pause.is_some()) {
        return client.resume(&task).await.map(|_| format!("Task {id} is resumed."));
    }
    client
        .pause(&task, None, "")
        .await
        .map(|_| format!("Task {id} is paused."))
}

fn draw(frame: &mut Frame<'_>, screen: &mut Screen) {
    let [top, middle, bottom] =
        Layout::vertical([Constraint::Length(3), Constraint::Min(1), Constraint::Length(1)]).areas(frame.area());
    let color = if screen.is_well { Color::Reset } else { Color::Red };
    frame.render_widget(
        Paragraph::new(screen.summary.as_str())
            .wrap(Wrap { trim: true })
            .style(Style::new().fg(color)),
        top,
    );
    let message = if screen.message.is_empty() {
        KEY_HELP
    } else {
        &screen.message
    };
    frame.render_widget(
        Paragraph::new(message).style(Style::new().add_modifier(Modifier::DIM)),
        bottom,
    );
    if let Some(output) = &screen.output {
        // The end matters.
        let lines = output.lines().count();
        let skipped = lines.saturating_sub(middle.height.into());
        let text = output.lines().skip(skipped).collect::<Vec<_>>().join("\n");
        frame.render_widget(Paragraph::new(text).wrap(Wrap { trim: false }), middle);
        return;
    }
    if screen.items.is_empty() {
        frame.render_widget(Paragraph::new("Nothing needs attention, and nothing runs."), middle);
        return;
    }
    let row = |item: &AttentionRow| {
        let style = match item.kind.as_str() {
            "RUNNING" => Style::new(),
            _ => Style::new().fg(Color::Red),
        };
        Row::new([
            Text::styled(item.kind.clone(), style),
            Text::raw(item.name.clone()),
            Text::raw(item.text.clone()),
        ])
        .height(1 + u16::from(item.text.contains('\n')))
    };
    let rows: Vec<Row<'_>> = screen.items.iter().map(row).collect();
    let widths = [Constraint::Length(8), Constraint::Length(24), Constraint::Min(20)];
    let table = Table::new(rows, widths).row_highlight_style(Style::new().add_modifier(Modifier::REVERSED));
    frame.render_stateful_widget(table, middle, &mut screen.table);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_is_healthy_only_without_problems() {
        let mut status = v1::StatusReply::default();
        assert!(format_summary(&status).contains("healthy"));
        status.problems.push(v1::Problem {
            text: "No worker is connected.".to_owned(),
            ..v1::Problem::default()
        });
        let text = format_summary(&status);
        assert!(text.contains("No worker") && !text.contains("healthy"), "{text}");
    }
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use ratatui::crossterm::event::{KeyEvent, KeyModifiers};

    fn screen() -> Screen {
        let failing = v1::Problem {
            kind: "failing".to_owned(),
            name: "task 42".to_owned(),
            task: Some(42),
            run: Some(v1::RunId { task: 42, number: 7 }),
            text: "failed: exit code 1.".to_owned(),
            output: "connecting\nno route\u{1b}[2J to db-3".to_owned(),
            ..v1::Problem::default()
        };
        let missed = v1::Problem {
            task: Some(43),
            ..v1::Problem::default()
        };
        let status = v1::StatusReply {
            failing: 1,
            confirmed: true,
            ..v1::StatusReply::default()
        };
        let mut screen = Screen::default();
        screen.update(Ok((status, [failing, missed].iter().filter_map(problem_row).collect())));
        screen
    }

    fn press(screen: &mut Screen, code: KeyCode) -> Option<KeyAction> {
        screen.handle_event(&Event::Key(KeyEvent::new(code, KeyModifiers::NONE)))
    }

    #[test]
    fn failing_tasks_are_shown_with_their_reason() {
        let mut terminal = Terminal::new(TestBackend::new(110, 8)).expect("a screen");
        terminal.draw(|frame| draw(frame, &mut screen())).expect("drawn");
        let shown = terminal.backend().to_string();
        for text in [
            "1 failing",
            "FAILING",
            "task 42",
            "exit code 1",
            "no route[2J to db-3",
            "q end",
        ] {
            assert!(shown.contains(text), "{text}: {shown}");
        }
    }

    #[test]
    fn keys_act_on_the_selected_row() {
        let run = RunId::new(TaskId(42), 7);
        let mut screen = screen();
        assert_eq!(press(&mut screen, KeyCode::Char('r')), Some(KeyAction::Retry(run)));
        assert_eq!(press(&mut screen, KeyCode::Char('c')), None);
        assert_eq!(press(&mut screen, KeyCode::Char('n')), None);
        assert_eq!(press(&mut screen, KeyCode::Char('c')), None);
        assert_eq!(press(&mut screen, KeyCode::Char('y')), Some(KeyAction::Cancel(run)));
        assert_eq!(press(&mut screen, KeyCode::Down), None);
        assert_eq!(
            press(&mut screen, KeyCode::Char('p')),
            Some(KeyAction::PauseOrResume(TaskId(43)))
        );
        assert_eq!(press(&mut screen, KeyCode::Char('r')), None, "it has no run");
        assert_eq!(press(&mut screen, KeyCode::Char('q')), Some(KeyAction::End));
    }
}
