//! Lets the allocator's symbols override those of the C++ library in a static binary.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // mimalloc also defines `malloc` and C++'s `new`, for libzmq. A static libstdc++ defines `new`
    // again, and the linker would report duplicates. With this flag it uses the first definition,
    // which is mimalloc's. Dynamic binaries are not affected.
    let features = std::env::var("CARGO_CFG_TARGET_FEATURE").unwrap_or_default();
    if features.split(',').any(|feature| feature == "crt-static") {
        println!("cargo::rustc-link-arg-bins=-Wl,--allow-multiple-definition");
    }
}
