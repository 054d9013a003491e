//! Sets `cfg(full_scale)` for `QUORLOCK_SCALE=full`, because whether a test is ignored is decided when
//! it is compiled.

#[path = "../crates/quorlock-testkit/src/support/scale.rs"]
pub mod scale;

fn main() {
    println!("cargo::rerun-if-env-changed=QUORLOCK_SCALE");
    println!("cargo::rustc-check-cfg=cfg(full_scale)");
    if scale::scaled(false, true) {
        println!("cargo::rustc-cfg=full_scale");
    }
}
