//! Random numbers as a function of the seed and of an element's index: they do not depend on chunks, threads
//! or the order of computation.

use coterie_core::base::random::{Random, scale};

use super::dtype::DType;
use super::math;

/// The distribution of random numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Distribution {
    /// Floats in `[0, 1)` with 52 random bits.
    Uniform,
    /// The normal distribution, with mean 0 and standard deviation 1.
    Normal,
    /// Integers from 0 up to, but not including, this bound. The bound 0 stands for all 64-bit integers.
    Below(u64),
}

/// How many normally distributed values are computed together. They are computed in pairs (Box and Muller 1958).
const BLOCK: usize = 16;
const PAIRS: usize = BLOCK / 2;

impl Distribution {
    pub(super) const fn dtype(self) -> DType {
        match self {
            Self::Uniform | Self::Normal => DType::F64,
            Self::Below(_) => DType::U64,
        }
    }

    /// Fills `output` with consecutive elements, starting at the index `first`.
    pub(super) fn fill(self, seed: &Random, first: u64, output: &mut [u64]) {
        self.generate(seed, Some(first), output);
    }

    /// Replaces each index by the element that has it.
    pub(super) fn replace_indices(self, seed: &Random, indices: &mut [u64]) {
        self.generate(seed, None, indices);
    }

    fn generate(self, seed: &Random, first: Option<u64>, output: &mut [u64]) {
        #[cfg(target_arch = "x86_64")]
        {
            #[target_feature(enable = "avx2,fma,bmi2")]
            fn modern(law: Distribution, seed: &Random, first: Option<u64>, output: &mut [u64]) {
                law.generate_loop(seed, first, output, true);
            }
            if super::kernel::is_modern() {
                // SAFETY: the CPU has the features that the function was compiled for.
                unsafe { modern(self, seed, first, output) }
                return;
            }
        }
        self.generate_loop(seed, first, output, cfg!(target_arch = "aarch64"));
    }

    #[inline(always)]
    fn generate_loop(self, seed: &Random, first: Option<u64>, output: &mut [u64], is_modern: bool) {
        macro_rules! each {
            (|$index:ident| $element:expr) => {
                if let Some(first) = first {
                    for (word, $index) in output.iter_mut().zip(first..) {
                        *word = $element;
                    }
                } else {
                    for word in output {
                        let $index = *word;
                        *word = $element;
                    }
                }
            };
        }
        match (self, first) {
            (Self::Uniform, _) => each!(|index| uniform(seed.nth(index)).to_bits()),
            (Self::Below(0), _) => each!(|index| seed.nth(index)),
            (Self::Below(bound), _) => each!(|index| scale(seed.nth(index), bound)),
            (Self::Normal, None) => {
                for word in output {
                    let second = *word & PAIRS as u64;
                    let pair = normal_pair(seed, *word - second, is_modern);
                    *word = if second == 0 { pair.0 } else { pair.1 }.to_bits();
                }
            }
            (Self::Normal, Some(first)) => {
                let mut done = 0;
                while done < output.len() {
                    let index = first + done as u64;
                    // Blocks begin at multiples of `BLOCK`, so an element's value does not depend on the
                    // index at which its tile begins.
                    let skipped = index as usize % BLOCK;
                    let block = normal_block(seed, index - skipped as u64, is_modern);
                    let rest = &mut output[done..];
                    let taken = rest.len().min(BLOCK - skipped);
                    for (word, number) in rest[..taken].iter_mut().zip(&block[skipped..]) {
                        *word = number.to_bits();
                    }
                    done += taken;
                }
            }
        }
    }
}

/// Returns a float in `[0, 1)` from the upper 52 bits of a word.
#[inline(always)]
fn uniform(word: u64) -> f64 {
    // Setting the exponent bits to those of 1.0 gives a float in [1, 2). This avoids an integer-to-float conversion.
    f64::from_bits((word >> 12) | 0x3ff0_0000_0000_0000) - 1.0
}

#[inline(always)]
fn normal_block(seed: &Random, first: u64, is_modern: bool) -> [f64; BLOCK] {
    let mut block = [0.0; BLOCK];
    for pair in 0..PAIRS {
        (block[pair], block[pair + PAIRS]) = normal_pair(seed, first + pair as u64, is_modern);
    }
    block
}

/// Returns the elements at `index`, which lies in the first half of a block, and at `index + PAIRS`.
#[inline(always)]
fn normal_pair(seed: &Random, index: u64, is_modern: bool) -> (f64, f64) {
    // `u` is in (0, 1], so its logarithm is finite.
    let u = 1.0 - uniform(seed.nth(index));
    let angle = std::f64::consts::TAU * uniform(seed.nth(index + PAIRS as u64));
    let (ln, (sine, cosine)) =
        if is_modern { (math::ln(u), math::sin_cos(angle)) } else { (u.ln(), angle.sin_cos()) };
    let radius = (-2.0 * ln).sqrt();
    (radius * cosine, radius * sine)
}
