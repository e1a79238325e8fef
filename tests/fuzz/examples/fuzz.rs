//! libFuzzer with the target that `FUZZ_TARGET` names. Without that variable it lists the targets. `FUZZ_SEEDS` names a
//! directory into which it first writes the target's seeds.
#![no_main]
#![allow(clippy::print_stdout, clippy::expect_used, reason = "a command for developers")]

use holdfast_fuzz::{TARGETS, Target};
use std::path::Path;
use std::sync::LazyLock;

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let Ok(name) = std::env::var("FUZZ_TARGET") else {
        TARGETS.iter().for_each(|target| println!("{}", target.name));
        std::process::exit(0);
    };
    TARGETS.iter().find(|target| target.name == name).expect("FUZZ_TARGET names no target")
});

fn write_seeds(target: &Target) {
    let Some(dir) = std::env::var_os("FUZZ_SEEDS") else { return };
    for (number, seed) in (target.seeds)().into_iter().enumerate() {
        assert!(
            target.accepts(&seed),
            "seed {number} is refused, so it leads nowhere: {}",
            seed.escape_ascii()
        );
        std::fs::write(Path::new(&dir).join(format!("seed-{number}")), seed).expect("writing a seed");
    }
    for (number, (input, _)) in target.extremes().into_iter().enumerate() {
        std::fs::write(Path::new(&dir).join(format!("extreme-{number}")), input).expect("writing a seed");
    }
}

libfuzzer_sys::fuzz_target!(init: write_seeds(&TARGET), |input: &[u8]| {
    TARGET.accepts(input);
});
