//! Cost of queries in the formats of other indexers, compared with the native API: the same prompt over the same kind
//! of connection, with alternating calls.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use anyhow::Context;
use kvindex_bench_output::{Results, median};
use kvindex_server::App;
use kvindex_server::config::{Config, MooncakeJson};
use tokio::net::TcpListener;

use crate::prompt::{BLOCK, MODEL, fill, some_tokens};
use crate::stopwatch::{micros, timed};

/// Calls of each format per round.
const CALLS: usize = 50;

/// A request format. The first one is native; the others are compared with it.
struct RequestFormat {
    name: &'static str,
    path: &'static str,
    content_type: &'static str,
    body: Vec<u8>,
    /// Text that a correct response contains.
    wanted: String,
    times_us: Vec<f64>,
}

/// Measures all formats.
pub(crate) async fn run(results: &mut Results, tokens: usize, rounds: usize) -> anyhow::Result<()> {
    let mut config = Config::defaults();
    config.dialects.served.mooncake = Some(MooncakeJson::Rfc);
    config.dialects.served.dynamo = true;
    let server = App::start(config, TcpListener::bind("127.0.0.1:0").await?).await?;
    let ids = some_tokens(tokens);
    fill(&server, &ids).await?;
    let address = server.local_addr();
    let done = tokio::task::spawn_blocking(move || measure(address, forms(&ids)?, rounds)).await?;
    let forms = done?;
    server.shutdown().await?;
    results
        .conditions
        .set("tokens", tokens)
        .set("calls", rounds * CALLS);
    let native = median(forms[0].times_us.clone());
    for form in forms {
        let ratio = median(form.times_us.clone()) / native;
        results
            .row("dialects")
            .set("format", form.name)
            .spread("µs", form.times_us)
            .set("÷ native", ratio);
    }
    Ok(())
}

fn forms(ids: &[u32]) -> anyhow::Result<Vec<RequestFormat>> {
    let list = ids.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
    let matched = ids.len() / BLOCK * BLOCK;
    let form = |name, path, content_type, body: Vec<u8>, wanted: &str| RequestFormat {
        name,
        path,
        content_type,
        body,
        wanted: format!("{wanted}{matched}"),
        times_us: Vec::new(),
    };
    let json = "application/json";
    let native = format!("{{\"prompt\":{{\"model\":\"{MODEL}\",\"token_ids\":[{list}]}}}}");
    let mooncake =
        format!("{{\"model\":\"{MODEL}\",\"block_size\":{BLOCK},\"token_ids\":[{list}]}}");
    let dynamo = format!("{{\"model_name\":\"{MODEL}\",\"token_ids\":[{list}]}}");
    let mut packed = form(
        "Mooncake, MessagePack",
        "/query",
        "application/msgpack",
        packed(ids)?,
        "",
    );
    packed.wanted = "longest_matched".into();
    let longest = "\"longest_matched\":";
    Ok(vec![
        form(
            "native JSON",
            "/v1/match",
            json,
            native.into(),
            "\"matched_tokens\":",
        ),
        form("Mooncake, JSON", "/query", json, mooncake.into(), longest),
        form("Dynamo, JSON", "/query", json, dynamo.into(), longest),
        packed,
    ])
}

fn packed(ids: &[u32]) -> anyhow::Result<Vec<u8>> {
    use rmp::encode::{write_bin, write_map_len, write_str, write_uint};
    let mut body = Vec::new();
    write_map_len(&mut body, 3)?;
    write_str(&mut body, "model")?;
    write_str(&mut body, MODEL)?;
    write_str(&mut body, "block_size")?;
    write_uint(&mut body, BLOCK as u64)?;
    write_str(&mut body, "token_ids")?;
    let words: Vec<u8> = ids.iter().flat_map(|id| id.to_le_bytes()).collect();
    write_bin(&mut body, &words)?;
    Ok(body)
}

/// Alternates between the formats, so that disturbances affect all of them.
fn measure(
    address: SocketAddr,
    mut forms: Vec<RequestFormat>,
    rounds: usize,
) -> anyhow::Result<Vec<RequestFormat>> {
    let mut connection = TcpStream::connect(address)?;
    connection.set_nodelay(true)?;
    for round in 0..=rounds * CALLS {
        for form in &mut forms {
            let (time, answer) = timed(|| call(&mut connection, form));
            let answer = answer?;
            let found = String::from_utf8_lossy(&answer).contains(&form.wanted);
            anyhow::ensure!(
                found,
                "{}: the response does not contain {}",
                form.name,
                form.wanted
            );
            // The first round is a warm-up.
            if round > 0 {
                form.times_us.push(micros(time));
            }
        }
    }
    Ok(forms)
}

/// Sends a request on a persistent connection. Supports only responses with a content length.
fn call(connection: &mut TcpStream, form: &RequestFormat) -> anyhow::Result<Vec<u8>> {
    let RequestFormat {
        path,
        content_type,
        body,
        ..
    } = form;
    let length = body.len();
    let head = format!(
        "POST {path} HTTP/1.1\r\nhost: bench\r\ncontent-type: {content_type}\r\ncontent-length: {length}\r\n\r\n"
    );
    connection.write_all(head.as_bytes())?;
    connection.write_all(body)?;
    let mut answer = Vec::new();
    let mut piece = [0; 1 << 16];
    loop {
        let count = connection.read(&mut piece)?;
        anyhow::ensure!(count > 0, "the server closed the connection");
        answer.extend_from_slice(piece.get(..count).unwrap_or_default());
        let Some(end) = answer.windows(4).position(|window| window == b"\r\n\r\n") else {
            continue;
        };
        let head =
            String::from_utf8_lossy(answer.get(..end).unwrap_or_default()).to_ascii_lowercase();
        anyhow::ensure!(head.starts_with("http/1.1 200"), "{}: {head}", form.name);
        let value = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length:")?.trim().parse().ok());
        let length: usize = value.context("the response has no content-length")?;
        if answer.len() >= end + 4 + length {
            return Ok(answer.split_off(end + 4));
        }
    }
}
