//! Builds a query with packed token ids, the form that costs a node least.

use kvindex_proto::prost::Message;
use kvindex_proto::v1;

fn main() {
    let token_ids_le = (0..1000_u32).flat_map(u32::to_le_bytes).collect();
    let prompt = v1::Prompt {
        model: "llama".into(),
        token_ids_le,
        ..Default::default()
    };
    let query = v1::MatchRequest {
        prompt: Some(prompt),
        ..Default::default()
    };
    println!("1,000 tokens take {} bytes", query.encode_to_vec().len());
}
