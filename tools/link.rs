//! The build script of the packages with programs or large tests.
//!
//! Unoptimised programs have so many relocations that the loader takes as long as a short command itself, and the tests start
//! thousands of them. So these are linked for a fixed address. Release builds stay position-independent.

fn main() {
    let is = |name, value: &str| std::env::var(name).is_ok_and(|found| found == value);
    println!("cargo::rerun-if-changed=Cargo.toml");
    // With `-no-pie`, a static program would name the dynamic loader, and crash in it.
    let is_static = std::env::var("CARGO_CFG_TARGET_FEATURE").is_ok_and(|all| all.contains("crt-static"));
    let is_gnu = is("CARGO_CFG_TARGET_OS", "linux") && is("CARGO_CFG_TARGET_ENV", "gnu");
    if is("PROFILE", "debug") && is_gnu && !is_static {
        println!("cargo::rustc-link-arg=-no-pie");
    }
}
