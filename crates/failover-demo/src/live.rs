//! The live picture on a terminal: takes the screen, draws it several times a second, listens to
//! the keyboard, and gives the screen back, also after a panic.

mod picture;

use std::{
    io, panic,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use futures::future::join_all;
use quorlock::{NodeStatus, Redlock};
use quorlock_testkit::HostClock;
use ratatui::{
    DefaultTerminal, Terminal,
    crossterm::{
        event::{self, Event, KeyCode, KeyEvent, KeyEventKind, KeyModifiers},
        execute,
        terminal::{Clear, ClearType, EnterAlternateScreen, enable_raw_mode},
    },
    prelude::CrosstermBackend,
};
use tokio::{
    sync::{Notify, mpsc},
    task::JoinHandle,
    time::{sleep, timeout},
};

use self::picture::{Node, Snapshot, StepView, draw};
use crate::{
    controls::{Control, Controls, Target},
    nodes::Nodes,
    outcome::Outcome,
    record::Record,
};

/// How long one picture stays.
const FRAME: Duration = Duration::from_millis(100);
/// How often the nodes are asked who has a key there, and how long one may take to answer.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// What the picture is drawn from.
#[derive(Debug)]
pub(crate) struct View {
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) redlock: Redlock,
    /// The key that the workers contend for.
    pub(crate) key: String,
    pub(crate) workers: Vec<String>,
    pub(crate) record: Record,
    /// What happens on the one Redis that the nodes are compared with.
    pub(crate) compared: Option<Record>,
    pub(crate) clock: HostClock,
    pub(crate) controls: Controls,
}

/// What a key does to whom.
type Use = (Target, Control);

/// The picture on the screen, until this is dropped.
#[derive(Debug)]
pub(crate) struct Live {
    shared: Arc<Shared>,
    painter: Option<thread::JoinHandle<()>>,
    tasks: [JoinHandle<()>; 2],
}

#[derive(Debug)]
struct Shared {
    view: View,
    started: Duration,
    state: Mutex<State>,
    wants_next: Notify,
    taken: Arc<TakenScreen>,
}

/// The screen while the picture is on it.
#[derive(Debug, Default)]
struct TakenScreen {
    /// Nothing more is drawn.
    is_over: AtomicBool,
    is_given_back: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    steps: Vec<StepView>,
    /// Who has the key on each node.
    keys: Vec<Option<String>>,
    /// The node or the worker that keys act on: nodes come first.
    chosen: usize,
    /// What came of the last key.
    answer: String,
}

impl Live {
    /// Takes the screen. `quit` is notified when the person wants the demo to end.
    ///
    /// # Errors
    ///
    /// The terminal refuses.
    pub(crate) fn start(view: View, quit: Arc<Notify>) -> io::Result<Self> {
        let taken = Arc::new(TakenScreen::default());
        let terminal = take_screen(&taken).inspect_err(|_| ratatui::restore())?;
        let started = view.clock.now();
        let (state, wants_next) = Default::default();
        let shared = Arc::new(Shared { view, started, state, wants_next, taken });
        let (uses, used) = mpsc::unbounded_channel();
        let tasks = [
            tokio::spawn(look(Arc::clone(&shared))),
            tokio::spawn(use_controls(Arc::clone(&shared), used)),
        ];
        let shown = Arc::clone(&shared);
        // A thread of its own: reading the keyboard blocks.
        let painter = thread::spawn(move || paint(&shown, terminal, &uses, &quit));
        Ok(Self { shared, painter: Some(painter), tasks })
    }

    /// Shows that a step begins.
    pub(crate) fn begin(&self, title: String, expected: &'static str) {
        let shown = StepView { title, expected, outcome: None };
        self.shared.state().steps.push(shown);
    }

    /// Shows how the step has ended.
    pub(crate) fn end(&self, outcome: &Outcome) {
        if let Some(step) = self.shared.state().steps.last_mut() {
            step.outcome = Some(outcome.clone());
        }
    }

    /// Resolves when the person wants the next step.
    pub(crate) async fn wants_next(&self) {
        self.shared.wants_next.notified().await;
    }
}

impl Drop for Live {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
        self.shared.taken.is_over.store(true, Ordering::Relaxed);
        if let Some(painter) = self.painter.take() {
            // It has told of its panic, if that was its end.
            painter.join().ok();
        }
        self.shared.taken.give_back();
    }
}

impl TakenScreen {
    fn give_back(&self) {
        if !self.is_given_back.swap(true, Ordering::Relaxed) {
            ratatui::restore();
        }
    }
}

/// Takes the screen. A panic gives it back before it is told, so that its words can be read.
fn take_screen(taken: &Arc<TakenScreen>) -> io::Result<DefaultTerminal> {
    enable_raw_mode()?;
    // A terminal without a second screen still shows what was on it.
    execute!(io::stdout(), EnterAlternateScreen, Clear(ClearType::All))?;
    let (taken, tell) = (Arc::clone(taken), panic::take_hook());
    panic::set_hook(Box::new(move |about| {
        if !taken.is_over.swap(true, Ordering::Relaxed) {
            // The last picture may be half drawn.
            thread::sleep(2 * FRAME);
        }
        taken.give_back();
        tell(about);
    }));
    Terminal::new(CrosstermBackend::new(io::stdout()))
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn snapshot(&self) -> Snapshot {
        let View { nodes, redlock, workers, record, compared, clock, controls, .. } = &self.view;
        let now = clock.now();
        let (holds, paused) = (record.recent_holds(), controls.paused());
        let standings = redlock.nodes();
        let state = self.state();
        let key = |index: usize| state.keys.get(index).cloned().flatten();
        let nodes_now = nodes.conditions().get().into_iter().zip(standings).enumerate();
        let nodes_now = nodes_now.map(|(index, (condition, (name, standing)))| Node {
            name,
            condition,
            votes_in: match standing {
                NodeStatus::Quarantined { ends_in, .. } => Some(ends_in),
                _ => None,
            },
            key_of: key(index),
        });
        Snapshot {
            now,
            elapsed: now.saturating_sub(self.started),
            backend: nodes.backend(),
            quorum: nodes.quorum(),
            nodes: nodes_now.collect(),
            workers: workers.clone(),
            paused,
            holds,
            compared: compared.as_ref().map(Record::recent_holds),
            faults: nodes.conditions().faults(),
            steps: state.steps.clone(),
            chosen: state.chosen,
            answer: state.answer.clone(),
        }
    }

    /// Does what a key asks for; `None` if the demo is to end.
    fn press(&self, pressed: Pressed, uses: &mpsc::UnboundedSender<Use>) -> Option<()> {
        let (nodes, workers) = (self.view.nodes.count(), self.view.workers.len());
        let mut state = self.state();
        match pressed {
            Pressed::Quit => return None,
            Pressed::Next => self.wants_next.notify_one(),
            Pressed::Up => state.chosen = state.chosen.saturating_sub(1),
            Pressed::Down => state.chosen = (state.chosen + 1).min(nodes + workers - 1),
            Pressed::Use(control) => {
                let target = match state.chosen.checked_sub(nodes) {
                    Some(worker) => Target::Worker(worker),
                    None => Target::Node(state.chosen),
                };
                uses.send((target, control)).ok();
            }
        }
        Some(())
    }
}

fn paint(
    shared: &Shared,
    mut terminal: DefaultTerminal,
    uses: &mpsc::UnboundedSender<Use>,
    quit: &Notify,
) {
    while !shared.taken.is_over.load(Ordering::Relaxed) {
        let snapshot = shared.snapshot();
        // A terminal that has gone away is no reason to stop the demo half way.
        terminal.draw(|frame| draw(frame, &snapshot)).ok();
        if event::poll(FRAME).is_ok_and(|is_there| is_there)
            && let Ok(Event::Key(key)) = event::read()
            && let Some(pressed) = read(key)
            && shared.press(pressed, uses).is_none()
        {
            quit.notify_one();
        }
    }
}

/// Asks the nodes again and again who has the key.
async fn look(shared: Arc<Shared>) {
    let View { nodes, key, .. } = &shared.view;
    loop {
        let values = (0..nodes.count()).map(async |index| {
            if !nodes.conditions().get()[index].answers() {
                return None;
            }
            timeout(LOOK_EVERY, nodes.value(index, key)).await.ok()?.ok()?
        });
        let values = join_all(values).await;
        // `UUID:secret:label`, as quorlock's reference has it.
        let label = |value: String| value.splitn(3, ':').nth(2).map(str::to_owned);
        shared.state().keys = values.into_iter().map(|value| value.and_then(label)).collect();
        sleep(LOOK_EVERY).await;
    }
}

/// Does what the person wants done to nodes and workers, one after the other.
async fn use_controls(shared: Arc<Shared>, mut used: mpsc::UnboundedReceiver<Use>) {
    while let Some((target, control)) = used.recv().await {
        let answer = shared.view.controls.use_on(target, control).await;
        shared.state().answer = answer;
    }
}

/// What a person wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pressed {
    Up,
    Down,
    /// Do it to the node or the worker that is chosen.
    Use(Control),
    Next,
    Quit,
}

/// What a key means, if it means anything.
fn read(key: KeyEvent) -> Option<Pressed> {
    if key.kind == KeyEventKind::Release {
        return None;
    }
    let is_control = key.modifiers.contains(KeyModifiers::CONTROL);
    Some(match key.code {
        // The terminal sends no signal while it is read key by key.
        KeyCode::Char('c') if is_control => Pressed::Quit,
        _ if is_control => return None,
        KeyCode::Up => Pressed::Up,
        KeyCode::Down => Pressed::Down,
        KeyCode::Esc => Pressed::Quit,
        KeyCode::Char(letter) => match letter.to_ascii_lowercase() {
            // A worker is paused, a node is frozen: the same signal.
            'f' | 'p' => Pressed::Use(Control::Freeze),
            'k' => Pressed::Use(Control::Kill),
            'c' => Pressed::Use(Control::CutOff),
            'h' => Pressed::Use(Control::Heal),
            'n' => Pressed::Next,
            'q' => Pressed::Quit,
            _ => return None,
        },
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_c_ends_the_demo_and_c_cuts_a_node_off() {
        let press = |modifiers| read(KeyEvent::new(KeyCode::Char('c'), modifiers));
        assert_eq!(press(KeyModifiers::CONTROL), Some(Pressed::Quit));
        assert_eq!(press(KeyModifiers::NONE), Some(Pressed::Use(Control::CutOff)));
        assert_eq!(read(KeyEvent::new(KeyCode::Char('x'), KeyModifiers::NONE)), None);
    }

    #[test]
    fn capitals_mean_the_same() {
        let press = |letter| read(KeyEvent::new(KeyCode::Char(letter), KeyModifiers::SHIFT));
        assert_eq!(press('Q'), press('q'));
    }
}
