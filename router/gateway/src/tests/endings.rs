//! Calls that end at every point of their life, in every way, leave nothing behind.

use kvindex_testkit::wait;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::ext_proc::{
    GatewayConnection, Stream, request_headers, request_piece, response_headers, response_piece,
};
use super::rig::{Front, PATH, Rig, WRONG_KEY, gateway_options, prompt, wait_until_idle, with};
use crate::budget::IDLE_TIMEOUT;
use crate::server::CONNECTION_BYTES;

#[derive(Debug, Clone, Copy, PartialEq, PartialOrd)]
enum Point {
    InHeaders,
    BeforeBody,
    InBody,
    BeforeAnswer,
    InAnswer,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Ending {
    Reset,
    /// Only the sending half.
    CloseSending,
    CloseConnection,
    Silence,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Verdict {
    Accepted,
    RefusedByEngine,
    InvalidBody,
    TooLarge,
}

fn all_cases() -> impl Iterator<Item = (Point, Ending, Verdict)> {
    let points = [
        Point::InHeaders,
        Point::BeforeBody,
        Point::InBody,
        Point::BeforeAnswer,
        Point::InAnswer,
    ];
    let endings = [
        Ending::Reset,
        Ending::CloseSending,
        Ending::CloseConnection,
        Ending::Silence,
    ];
    let verdicts = [
        Verdict::Accepted,
        Verdict::RefusedByEngine,
        Verdict::InvalidBody,
        Verdict::TooLarge,
    ];
    let pairs = points
        .into_iter()
        .flat_map(move |point| endings.map(|ending| (point, ending)));
    pairs.flat_map(move |(point, ending)| verdicts.map(|verdict| (point, ending, verdict)))
}

fn body(point: Point, verdict: Verdict) -> String {
    let answer = if point == Point::InAnswer {
        "endless"
    } else {
        "never"
    };
    if verdict == Verdict::InvalidBody {
        "[not json".into()
    } else {
        with(prompt("a"), "answer", answer).to_string()
    }
}

/// Waits until no lease is left, but that of an open connection, and no load. Silence ends by
/// deadlines alone.
async fn expect_released(rig: &Rig, ending: Ending, left_bytes: usize, case: &str) {
    wait::until(case, async || {
        if ending == Ending::Silence {
            rig.budget.expire(Instant::now() + 2 * IDLE_TIMEOUT);
        }
        rig.budget.used_bytes() <= left_bytes && rig.load() == 0
    })
    .await;
}

async fn expect_idle(rig: &Rig) {
    wait_until_idle();
    assert_eq!(rig.post("Bearer key", &prompt("a")).await.status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn router_is_idle_after_calls_that_end_anywhere() {
    let rig = Rig::start(Front::Router, gateway_options()).await;
    for (point, ending, verdict) in all_cases() {
        let case = format!("{point:?}, {ending:?}, {verdict:?}");
        let body = body(point, verdict);
        let key = if verdict == Verdict::RefusedByEngine {
            WRONG_KEY
        } else {
            "Bearer key"
        };
        let length = if verdict == Verdict::TooLarge {
            1 << 30
        } else {
            body.len()
        };
        let head = format!(
            "POST {PATH} HTTP/1.1\r\nhost: a\r\nauthorization: {key}\r\ncontent-length: {length}\r\n\r\n"
        );
        let sent = match point {
            Point::InHeaders => head.len() / 2,
            Point::BeforeBody => head.len(),
            Point::InBody => head.len() + body.len() / 2,
            Point::BeforeAnswer | Point::InAnswer => head.len() + body.len(),
        };
        let mut socket = TcpStream::connect(rig.address).await.unwrap();
        wait::until(&case, async || rig.budget.used_bytes() > 0).await;
        socket
            .write_all(&(head + &body).as_bytes()[..sent])
            .await
            .unwrap();
        if point == Point::InAnswer {
            socket.read_u8().await.unwrap();
        }
        if point >= Point::BeforeAnswer && verdict == Verdict::Accepted {
            wait::until(&case, async || rig.load() == 1).await;
        }
        match ending {
            Ending::Reset => socket.set_zero_linger().unwrap(),
            // Fails if the router has closed the connection.
            Ending::CloseSending => socket.shutdown().await.unwrap_or(()),
            Ending::CloseConnection | Ending::Silence => {}
        }
        let open = matches!(ending, Ending::CloseSending | Ending::Silence).then_some(socket);
        expect_released(&rig, ending, 0, &case).await;
        drop(open);
    }
    expect_idle(&rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn picker_is_idle_after_calls_that_end_anywhere() {
    let rig = Rig::start(Front::Picker, gateway_options()).await;
    for (point, ending, verdict) in all_cases() {
        let case = format!("{point:?}, {ending:?}, {verdict:?}");
        let gateway = GatewayConnection::open(rig.address).await;
        let mut call = gateway.call().await;
        let padding = if verdict == Verdict::TooLarge {
            "x".repeat(300 << 10)
        } else {
            String::new()
        };
        let head = request_headers(&[("padding", &padding)]);
        let body = request_piece(body(point, verdict), Stream::Ends);
        match point {
            Point::InHeaders => call.send(head.slice(..head.len() / 2)),
            Point::BeforeBody => call.send(head),
            Point::InBody => call.send([head, body.slice(..body.len() / 2)].concat().into()),
            Point::BeforeAnswer | Point::InAnswer => {
                call.send([head, body].concat().into());
                call.next().await.unwrap();
            }
        }
        if point == Point::InAnswer {
            call.send(response_headers(if verdict == Verdict::Accepted {
                200
            } else {
                401
            }));
            call.send(response_piece(1000));
        }
        match ending {
            Ending::Reset => call.output.send_reset(h2::Reason::CANCEL),
            // Fails if the picker has closed the stream.
            Ending::CloseSending => call
                .output
                .send_data(Default::default(), true)
                .unwrap_or(()),
            Ending::CloseConnection | Ending::Silence => {}
        }
        let open = (ending != Ending::CloseConnection).then_some(gateway);
        expect_released(&rig, ending, CONNECTION_BYTES, &case).await;
        drop((call, open));
        expect_released(&rig, Ending::CloseConnection, 0, &case).await;
    }
    expect_idle(&rig).await;
}
