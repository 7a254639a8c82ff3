use kvindex_client::v1;

use super::super::pulls::PullTotals;
use super::super::view::Column;
use super::*;

fn board(workers: usize) -> Dashboard {
    let row = |n: usize| WorkerRow {
        worker_id: format!("worker-{n}"),
        dp_rank: Some(0),
        model: "llama".into(),
        tenant: "default".into(),
        engine: "vllm".into(),
        events_from: "tcp://10.0.0.1:5557".into(),
        without_events: false,
        trust: if n == 1 {
            TrustState::Suspect
        } else {
            TrustState::Live
        },
        reason: if n == 1 {
            "the engine is disconnected".into()
        } else {
            String::new()
        },
        lag_ms: 0,
        generation: 1,
        applied_seq: Some(41),
        blocks: 1000 + n as u64,
        batches_per_s: Some(2.5),
    };
    let shard = ShardRow {
        role: "leader".into(),
        leader: 1,
        voters: 3,
        members: 4,
        ..ShardRow::default()
    };
    let node = NodeLine {
        server: "http://127.0.0.1:9590".into(),
        version: Some("0.1.0".into()),
        cluster_id: Some("c1".into()),
        node_id: Some(1),
        nodes: 3,
        leads: 1,
        workers,
        streams: workers,
        live: workers,
        blocks: 2001,
        bytes: Some(1 << 20),
        ..NodeLine::default()
    };
    Dashboard {
        traffic: None,
        schedule: Vec::new(),
        queues: QueueTotals::default(),
        pulls: None,
        warning: None,
        node,
        workers: (0..workers).map(row).collect(),
        shards: vec![shard],
        hot: Vec::new(),
        notes: Vec::new(),
    }
}

/// Returns a board of a single node, whose last step has requests. The last engine is down.
fn board_with_traffic(workers: usize) -> Dashboard {
    let figures = v1::TrafficFigures {
        hit_rate: Some(0.75),
        ttft_p50_ms: Some(120.0),
        ttft_p95_ms: Some(1900.0),
        ttft_requests: 790,
        requests: 800,
        errors: 4,
        error_rate: Some(0.005),
        waiting: Some(7),
        ..v1::TrafficFigures::default()
    };
    let mut steps = vec![v1::TrafficFigures::default(); 59];
    steps.push(figures);
    let engine = |n: usize| {
        let mut engine = v1::EngineTraffic {
            worker_id: format!("worker-{n}"),
            status: v1::EngineStatus::Unreachable.into(),
            ..v1::EngineTraffic::default()
        };
        if n + 1 < workers {
            engine.set_status(v1::EngineStatus::Up);
            engine.hit_rate = Some(0.75);
            engine.ttft_mean_ms = Some(130.0);
            engine.requests = 800;
            engine.running = Some(3);
            engine.waiting = Some(2);
            engine.cache_use = Some(0.4);
        }
        engine
    };
    let mut board = board(workers);
    board.node.nodes = 1;
    board.traffic = Some(v1::TrafficResponse {
        total: Some(v1::TrafficSeries {
            summary: Some(figures),
            steps,
            hit_rate_origin: v1::HitRateOrigin::Engines.into(),
            waiting_now: Some(2),
        }),
        models: vec![v1::ModelTraffic {
            model: "llama".into(),
            engines: (0..workers).map(engine).collect(),
            ..v1::ModelTraffic::default()
        }],
        minutes: 10,
        ..v1::TrafficResponse::default()
    });
    board
}

/// Returns the lines that a terminal of this size shows.
fn shown(
    board: &Dashboard,
    view: &mut View,
    gone: Option<&str>,
    width: u16,
    height: u16,
) -> Vec<String> {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal
        .draw(|frame| screen(frame, board, view, gone))
        .unwrap();
    let buffer = terminal.backend().buffer();
    let line = |row| {
        (0..width)
            .map(|column| buffer[(column, row)].symbol())
            .collect::<String>()
    };
    (0..height)
        .map(|row| line(row).trim_end().to_owned())
        .collect()
}

#[test]
fn text_output_shows_all_sections() {
    let mut board = board_with_traffic(2);
    board.node.nodes = 3;
    let text = as_text(&board, &View::new(Column::Engine, String::new()), 80).unwrap();
    let expected = "\
kvindex 0.1.0  http://127.0.0.1:9590  all nodes, the last 10 minutes
hit rate  75 %                          time to first token  120 ms
·····························▆ 100 %    ·····························█ 120 ms
by the engines' counters                median; p95 1.9 s; 790 streams
errors  0.5 %                           waiting requests  2
·····························▁ 5.0 %    ·····························█ 7
4 of 800 requests                       now; the peak was 7
 engines ───────────────────────────────────────────────────────────────────────
engine   state       hit rate mean TTFT requests running waiting KV use
worker-1 unreachable        -         -        0       -       -      -
worker-0 up              75 %    130 ms      800       3       2   40 %

 index at node 1: 3 nodes, this one leads 1 shard ──────────────────────────────
2 engines, 2 of 2 event streams live   2001 blocks
this node: 1.0 MiB   cpu -   batches -/s   queries -/s
 event streams: 2 of 2, by engine ──────────────────────────────────────────────
engine              rank model      trust        lag ms   gen    blocks batches/s
worker-0               0 llama      live              0     1      1000       2.5
worker-1               0 llama      suspect           0     1      1001       2.5

 shards: 1, 1 with a leader ────────────────────────────────────────────────────
shard role here              leader   term   applied   behind   age ms voters entries/s
    0 leader                      1      0         -        0        - 3+1            -";
    // The library chooses the widths of the columns.
    let squeezed = |text: &str| {
        text.lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect::<Vec<_>>()
    };
    assert_eq!(squeezed(&text), squeezed(expected), "{text}");
    assert!(
        text.lines().all(|line| line.chars().count() <= 80),
        "{text}"
    );
}

#[test]
fn figures_come_first_then_engines_then_the_index_at_every_usual_size() {
    for (width, height) in [(80, 24), (100, 30), (132, 38), (160, 50), (240, 24)] {
        for workers in [2, 200] {
            let mut view = View::new(Column::Engine, String::new());
            let screen =
                shown(&board_with_traffic(workers), &mut view, None, width, height).join("\n");
            let positions = [
                "hit rate  75 %",
                "time to first token  120 ms",
                "errors  0.5 %",
                "waiting requests  2",
                " engines",
                " unreachable ",
                " index ",
                " event streams: ",
                "q quit",
            ]
            // The first tile's note has the word `engines` too.
            .map(|text| screen.replace("the engines'", "").find(text));
            assert!(positions[0].is_some() && positions.is_sorted(), "{screen}");
            assert!(
                screen.contains("median; p95 1.9 s; 790 streams"),
                "{screen}"
            );
        }
    }
}

#[test]
fn engine_without_events_says_so_in_place_of_a_trust_state() {
    let mut board = board(1);
    board.workers[0].without_events = true;
    board.workers[0].dp_rank = None;
    let mut view = View::new(Column::Engine, "no events".into());
    let screen = shown(&board, &mut view, None, 80, 24).join("\n");
    assert!(
        screen.contains(" no events ") && screen.contains("worker-0: no KV events"),
        "{screen}"
    );
}

#[test]
fn single_node_shows_its_shards_only_if_one_is_in_trouble() {
    let mut board = board_with_traffic(1);
    let view = View::new(Column::Engine, String::new());
    assert!(!as_text(&board, &view, 80).unwrap().contains("shard"));
    board.shards[0].role = "stopped".into();
    assert!(as_text(&board, &view, 80).unwrap().contains("shards: 1"));
}

#[test]
fn hot_prefixes_have_their_own_section() {
    let mut board = board(1);
    let hot = HotRow {
        model: "llama".into(),
        tenant: "acme".into(),
        lora_name: Some("sql".into()),
        sequence_hash: "00000000000000ab".into(),
        blocks: 3,
        tokens: 48,
        queries_per_s: 7.5,
        share: 0.25,
        held_by: Some(2),
    };
    board.hot = vec![hot];
    let mut view = View::new(Column::Engine, String::new());
    let text = as_text(&board, &view, 80).unwrap();
    let row = text
        .lines()
        .last()
        .unwrap()
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ");
    assert_eq!(
        row, "7.5 25 % 48 3 2 llama + sql acme 00000000000000ab",
        "{text}"
    );
    view.shows_hot = false;
    assert!(!as_text(&board, &view, 80).unwrap().contains("hot prefixes"));
}

#[test]
fn text_shows_all_workers_and_the_screen_those_that_fit() {
    let board = board(200);
    let mut view = View::new(Column::Engine, String::new());
    let text = as_text(&board, &view, 80).unwrap();
    assert_eq!(
        text.lines()
            .filter(|line| line.starts_with("worker-"))
            .count(),
        200
    );
    let lines = shown(&board, &mut view, None, 80, 24);
    assert!(
        lines
            .iter()
            .filter(|line| line.starts_with("worker-"))
            .count()
            < 20
    );
    view.cursor.select_last();
    let lines = shown(&board, &mut view, None, 80, 24);
    assert!(
        lines.iter().any(|line| line.starts_with("worker-99 ")),
        "{lines:#?}"
    );
    assert!(
        lines
            .iter()
            .any(|line| line.contains("worker-99: vllm, tenant default, events from tcp"))
    );
}

#[test]
fn screen_shows_filter_pause_help_and_selected_sections() {
    let board = board(3);
    let mut view = View::new(Column::Trust, "susp".into());
    let lines = shown(
        &board,
        &mut view,
        Some("the node does not answer, 3 s: refused"),
        120,
        24,
    )
    .join("\n");
    assert!(
        lines.contains("1 of 3, by trust") && lines.contains("/susp"),
        "{lines}"
    );
    assert!(
        lines.contains("does not answer, 3 s") && lines.contains("shards: 1"),
        "{lines}"
    );
    assert!(
        lines.contains("the engine is disconnected"),
        "the reason has a column at a width of 120: {lines}"
    );
    view.paused = true;
    view.shows_shards = false;
    view.shows_workers = false;
    let lines = shown(&board, &mut view, None, 80, 24).join("\n");
    assert!(
        lines.contains("PAUSED") && !lines.contains("shards: 1") && !lines.contains("worker-1"),
        "{lines}"
    );
    view.help = true;
    let lines = shown(&board, &mut view, None, 80, 24).join("\n");
    assert!(
        keys::HELP.iter().all(|(key, _)| lines.contains(key)),
        "{lines}"
    );
}

#[test]
fn control_characters_are_escaped_at_any_screen_size() {
    let mut board = board_with_traffic(2);
    board.workers[0].worker_id = "a\u{1b}[2J\nb".into();
    let model = &mut board.traffic.as_mut().unwrap().models[0];
    model.model = "m\u{1b}".into();
    model.engines[0].worker_id = board.workers[0].worker_id.clone();
    board.workers[0].reason = "x\u{9b}y".into();
    board.notes = vec!["note\u{7}".into(); 9];
    let mut view = View::new(Column::Engine, String::new());
    for (width, height) in [(1, 1), (3, 2), (10, 5), (40, 12), (300, 100)] {
        view.help = !view.help;
        let lines = shown(&board, &mut view, Some("gone\u{1b}"), width, height);
        assert!(
            !lines.join("").contains(|c: char| c.is_control()),
            "{lines:?}"
        );
    }
    let text = as_text(&board, &view, 80).unwrap();
    assert!(
        text.contains("a\\u{1b}[2J") && !text.contains('\u{7}'),
        "{text}"
    );
}

#[test]
fn pulls_are_shown_only_with_peer_tiers() {
    let text_of = |model: v1::ModelSchedule| {
        let mut board = board_with_traffic(2);
        board.pulls = PullTotals::from_models(&[model]);
        as_text(&board, &View::new(Column::Engine, String::new()), 80).unwrap()
    };
    assert!(!text_of(v1::ModelSchedule::default()).contains("pull"));

    let in_cooldown = v1::EngineSchedule {
        worker_id: "worker-1".into(),
        peer: Some(v1::PeerSchedule {
            cooldown_ms: Some(20_000),
            ..v1::PeerSchedule::default()
        }),
        ..v1::EngineSchedule::default()
    };
    let text = text_of(v1::ModelSchedule {
        pulls: Some(v1::ModelPulls {
            done: 12,
            failed: 1,
            pulled_tokens: 48_000,
            timed: 10,
            total_ms: 1200.0,
            ..v1::ModelPulls::default()
        }),
        engines: vec![in_cooldown],
        ..v1::ModelSchedule::default()
    });
    let expected =
        "12 done, 1 failed   48000 tokens   about 120 ms each\nsources in cooldown: worker-1";
    assert!(text.contains(expected), "{text}");
}

#[test]
fn no_word_is_cut_at_80_columns() {
    let mut board = board_with_traffic(2);
    board.node.nodes = 3;
    board.node.server = "http://kvindex-nodes.ai-inference.svc.cluster.local:9590".into();
    board.node.bytes = Some(123 << 30);
    board.node.max_bytes = Some(456 << 30);
    board.node.cpu_percent = Some(123.4);
    board.node.batches_per_s = Some(12_345.0);
    board.node.queries_per_s = Some(12_345.0);
    let sentence = "incomprehensibly ".repeat(8);
    board.notes = vec![sentence.clone()];
    board.workers[0].reason.clone_from(&sentence);
    board.shards[0].stopped = sentence;
    let words = |width| -> Vec<String> {
        let mut view = View::new(Column::Engine, String::new());
        let screen = shown(&board, &mut view, None, width, 35).join(" ");
        let is_word = |word: &&str| word.is_ascii();
        screen
            .split_whitespace()
            .filter(is_word)
            .map(str::to_owned)
            .collect()
    };
    let whole = words(400);
    let mut cut = words(80);
    cut.retain(|word| !whole.contains(word));
    assert_eq!(cut, [""; 0]);

    let mut view = View::new(Column::Engine, String::new());
    view.help = true;
    let screen = shown(&board, &mut view, None, 80, 24).join("\n");
    assert!(
        keys::HELP.iter().all(|(_, text)| screen.contains(text)),
        "{screen}"
    );
}

#[test]
fn requests_are_a_dash_if_no_router_reports_them() {
    let mut board = board_with_traffic(2);
    board.traffic.as_mut().unwrap().models[0].engines[0].requests = 0;
    let text = as_text(&board, &View::new(Column::Engine, String::new()), 80).unwrap();
    let row = text.lines().find(|line| line.contains(" up ")).unwrap();
    let (_, after_ttft) = row.split_once("130 ms").unwrap();
    assert!(after_ttft.trim_start().starts_with("- "), "{row}");
}
