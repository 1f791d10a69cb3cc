//! The instruction set that the loops use.
//!
//! It is the widest one that the CPU has, unless `NPY_DISABLE_CPU_FEATURES` turns that off for NumPy. The engine mixes
//! its loops with NumPy's, so one setting serves both.

use std::sync::LazyLock;

/// The instruction sets of x86-64 that loops are compiled for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum InstructionSet {
    Baseline,
    /// With FMA and BMI2.
    Avx2,
    /// With the extensions of x86-64-v4.
    Avx512,
}

pub(super) fn instruction_set() -> InstructionSet {
    static CHOSEN: LazyLock<InstructionSet> = LazyLock::new(|| {
        let disabled = std::env::var("NPY_DISABLE_CPU_FEATURES").unwrap_or_default();
        disabled.split([' ', ',', '\t']).map(widest_without).fold(detect(), Ord::min)
    });
    *CHOSEN
}

/// Returns the widest instruction set that lacks the feature with this name in NumPy.
fn widest_without(feature: &str) -> InstructionSet {
    match feature {
        "X86_V3" | "AVX" | "AVX2" | "FMA3" => InstructionSet::Baseline,
        "X86_V4" | "AVX512F" | "AVX512CD" | "AVX512_SKX" => InstructionSet::Avx2,
        _ => InstructionSet::Avx512,
    }
}

fn detect() -> InstructionSet {
    macro_rules! has { ($($feature:tt),*) => { $(is_x86_feature_detected!($feature))&&* } }
    if !has!("avx2", "fma", "bmi2") {
        InstructionSet::Baseline
    } else if has!("avx512f", "avx512bw", "avx512dq", "avx512vl") {
        InstructionSet::Avx512
    } else {
        InstructionSet::Avx2
    }
}
