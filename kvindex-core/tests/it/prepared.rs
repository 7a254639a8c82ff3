//! Prompts that are hashed without access to the index, and filters with many candidates.

use kvindex_core::{BlockStored, KvEvent, PreparedQuery, Query, Scratch, explain, find_matches};

use crate::rig::{MODEL, Rig, spec, stored, tokens};

#[test]
fn prepared_query_finds_the_same_matches() {
    let mut rig = Rig::new(&["a", "b"]);
    rig.store("a", "xyz", 0);
    let ids = tokens(b"xyz");
    let query = Query::tokens(MODEL, &ids);
    let mut prepared = PreparedQuery::new(&rig.index.reader(), &query).unwrap();
    prepared.hash();
    rig.store("b", "xy", 0);
    let found = prepared.find(&rig.index.reader(), &mut Scratch::default());
    assert_eq!(found, find_matches(&rig.index.reader(), &query, &mut Scratch::default()).unwrap());
    assert_eq!(found.workers.iter().map(|worker| worker.matched_blocks).collect::<Vec<_>>(), [3, 2]);
}

#[test]
fn prepared_query_returns_the_same_explanation() {
    let mut rig = Rig::new(&["a"]);
    for adapter in 0..100 {
        let name = format!("number {adapter:03}");
        let stored = BlockStored { lora_name: Some(name.clone()), ..stored(&name, b"xyz", 0) };
        rig.send("a", vec![KvEvent::BlockStored(stored)]);
    }
    let ids = tokens(b"xyz");
    let query = Query::tokens(MODEL, &ids);
    let mut prepared = PreparedQuery::for_explain(&rig.index.reader(), &query).unwrap();
    prepared.hash();
    let explained = prepared.explain(&rig.index.reader(), &mut Scratch::default());
    assert_eq!(explained, explain(&rig.index.reader(), &query, &mut Scratch::default()).unwrap());
    let reason = explained.workers[0].reason.to_string();
    assert_eq!(reason, "held in another namespace: with LoRA adapter number 000");
}

/// The first blocks of the model, and blocks of another size, are stored after the prompt was hashed.
#[test]
fn blocks_stored_after_hashing_are_found() {
    let mut rig = Rig::new(&["a"]);
    let ids = tokens(b"wxyz");
    let query = Query::tokens(MODEL, &ids);
    let mut prepared = PreparedQuery::new(&rig.index.reader(), &query).unwrap();
    prepared.hash();
    rig.store("a", "wx", 0);
    let found = |prepared: &mut PreparedQuery<'_>, rig: &Rig| {
        prepared.find(&rig.index.reader(), &mut Scratch::default()).workers[0].matched_tokens
    };
    assert_eq!(found(&mut prepared, &rig), 2 * crate::rig::BLOCK as usize);
    let ids = tokens(b"wxyz");
    let double = BlockStored { block_size: 2 * crate::rig::BLOCK, token_ids: ids, ..stored("b", b"wy", 0) };
    rig.send("a", vec![KvEvent::AllBlocksCleared, KvEvent::BlockStored(double)]);
    assert_eq!(found(&mut prepared, &rig), 4 * crate::rig::BLOCK as usize);
}

#[test]
fn long_candidate_lists_find_the_same_workers() {
    let names: Vec<String> = (0..20).map(|i| format!("w{i:02}")).collect();
    let mut rig = Rig::new(&[]);
    for (i, name) in names.iter().enumerate() {
        let address = (i % 2 == 0).then(|| format!("10.0.0.{i}:80"));
        let spec = kvindex_core::WorkerSpec { address, ..spec(name) };
        rig.index.apply(&kvindex_core::Command::register(spec));
    }
    let ids = tokens(b"x");
    let found = |candidates: &[&str]| {
        let mut query = Query::tokens(MODEL, &ids);
        query.filter.candidates = candidates;
        let found = find_matches(&rig.index.reader(), &query, &mut Scratch::default()).unwrap();
        found.workers.iter().map(|worker| worker.worker.id.as_str().to_owned()).collect::<Vec<_>>()
    };
    let wanted = ["w03", "10.0.0.4:80", "nobody", "w05", "w05"];
    let many: Vec<&str> = wanted.iter().copied().chain(["x"; 300]).collect();
    assert_eq!(found(&wanted), ["w03", "w04", "w05"]);
    assert_eq!(found(&many), ["w03", "w04", "w05"]);
    assert_eq!(found(&["x"; 300]), [""; 0]);
    assert_eq!(found(&[]).len(), 20);
}
