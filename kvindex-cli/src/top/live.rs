//! Event loop of the live screen: requests data, handles keys, draws, and restores the terminal at
//! the end.

use anyhow::Context;
use kvindex_client::CallError;
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyEventKind};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::board::Dashboard;
use super::draw;
use super::keys::{self, KeyOutcome};
use super::sampler::{Sample, Sampler};
use super::view::View;

/// Interval at which the thread that reads keys checks whether its receiver is gone.
const KEY_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Capacity of the channel for keys.
const KEY_QUEUE_LEN: usize = 64;

/// Exit codes after SIGTERM and SIGINT, as in a shell.
const TERMINATED: u8 = 128 + 15;
const INTERRUPTED: u8 = 128 + 2;

/// The terminal in full-screen mode. It is restored on drop, and on a panic before its message is
/// printed.
struct Screen(DefaultTerminal);

impl Screen {
    fn open() -> anyhow::Result<Self> {
        let terminal = ratatui::try_init();
        if terminal.is_err() {
            ratatui::restore();
        }
        Ok(Self(terminal.context("cannot draw on this terminal")?))
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        let _ = self.0.show_cursor();
        ratatui::restore();
    }
}

/// The latest data, and the view of it.
struct State {
    view: View,
    board: Dashboard,
    last: Sample,
    /// Start time and latest error of the current outage, if the node is not responding.
    outage: Option<(Instant, String)>,
}

impl State {
    fn update(&mut self, server: &str, result: Result<Sample, CallError>) {
        match result {
            Ok(sample) => {
                self.board = Dashboard::new(server, &sample, Some(&self.last));
                self.last = sample;
                self.outage = None;
            }
            Err(error) => {
                let since = self
                    .outage
                    .take()
                    .map_or_else(Instant::now, |(since, _)| since);
                self.outage = Some((since, error.to_string()));
            }
        }
    }

    fn draw(&mut self, screen: &mut Screen) -> anyhow::Result<()> {
        let outage = self.outage.as_ref().map(|(since, why)| {
            format!(
                "no response from the node for {} s, retrying: {why}",
                since.elapsed().as_secs()
            )
        });
        let drawn = screen
            .0
            .draw(|frame| draw::screen(frame, &self.board, &mut self.view, outage.as_deref()));
        drawn.context("cannot draw on this terminal").map(|_| ())
    }
}

/// Shows the screen until a key or a signal ends it. The first sample is taken before the screen
/// opens, so nothing is drawn if it fails.
pub(super) async fn run(
    sampler: Sampler,
    view: View,
    interval: Duration,
) -> anyhow::Result<ExitCode> {
    let last = sampler.sample().await?;
    let board = Dashboard::new(sampler.server(), &last, None);
    let mut state = State {
        view,
        board,
        last,
        outage: None,
    };
    let mut terminated = signal(SignalKind::terminate()).context("cannot wait for signals")?;
    // Ctrl-C arrives as a key. SIGINT comes only from other processes.
    let mut interrupted = signal(SignalKind::interrupt()).context("cannot wait for signals")?;
    let mut hung_up = signal(SignalKind::hangup()).context("cannot wait for signals")?;
    let mut screen = Screen::open()?;
    let mut keys = spawn_input_thread();
    let mut in_flight: Option<JoinHandle<Result<Sample, CallError>>> = None;
    let mut due = Instant::now() + interval;
    loop {
        state.draw(&mut screen)?;
        tokio::select! {
            event = keys.recv() => match event {
                Some(Event::Key(key)) if key.kind == KeyEventKind::Press => {
                    if keys::handle_key(key, &mut state.view) == KeyOutcome::Quit {
                        return Ok(ExitCode::SUCCESS);
                    }
                }
                // Redraws after a resize.
                Some(_) => {}
                // The terminal was closed.
                None => return Ok(ExitCode::SUCCESS),
            },
            result = join_pending(&mut in_flight) => {
                in_flight = None;
                due = Instant::now() + interval;
                state.update(sampler.server(), result.context("the task that queries the node failed")?);
            }
            () = tokio::time::sleep_until(due.into()), if in_flight.is_none() && !state.view.paused => {
                let sampler = sampler.clone();
                in_flight = Some(tokio::spawn(async move { sampler.try_sample().await }));
            }
            _ = terminated.recv() => return Ok(ExitCode::from(TERMINATED)),
            _ = interrupted.recv() => return Ok(ExitCode::from(INTERRUPTED)),
            _ = hung_up.recv() => return Ok(ExitCode::from(TERMINATED)),
        }
    }
}

/// Waits for the response to a pending request, or forever if there is none.
async fn join_pending<T>(
    in_flight: &mut Option<JoinHandle<T>>,
) -> Result<T, tokio::task::JoinError> {
    match in_flight {
        Some(in_flight) => in_flight.await,
        None => std::future::pending().await,
    }
}

/// Starts a thread that reads key and resize events, because reading them is a blocking call. The
/// thread ends when the receiver is dropped.
fn spawn_input_thread() -> mpsc::Receiver<Event> {
    let (send, receive) = mpsc::channel(KEY_QUEUE_LEN);
    std::thread::spawn(move || {
        while !send.is_closed() {
            let seen = match event::poll(KEY_POLL_INTERVAL) {
                Ok(true) => event::read(),
                Ok(false) => continue,
                Err(error) => Err(error),
            };
            let Ok(event) = seen else { return };
            if send.blocking_send(event).is_err() {
                return;
            }
        }
    });
    receive
}
