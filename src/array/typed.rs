//! Macros that compile a loop for several CPUs and element types, and select the right version.

/// Defines a function that returns a loop. On x86-64 the loop is compiled with and without AVX2, FMA and
/// BMI2, and the function returns the version that fits the CPU.
///
/// The function's arguments must be non-capturing closures. `$loop` is called with a
/// [`LoopCall`](super::kernel::LoopCall) and these closures.
macro_rules! compiled_twice {
    ($(#[$doc:meta])* $pick:ident, $loop:ident, <$($type:ident),*>, ($($closure:ident: $bound:path),*)) => {
        $(#[$doc])*
        pub(super) fn $pick<$($type: Copy,)* $($closure: $bound + Copy),*>($(_: $closure),*) -> Kernel {
            #[cfg(target_arch = "x86_64")]
            {
                #[target_feature(enable = "avx2,fma,bmi2")]
                unsafe fn modern<$($type: Copy,)* $($closure: $bound + Copy),*>(
                    inputs: &[Operand], outputs: &[*mut u8], count: usize,
                ) {
                    let call = LoopCall { inputs, outputs, count, is_modern: true };
                    // SAFETY: the caller upholds the loop's contract, and non-capturing closures are zero-sized.
                    unsafe { $loop::<$($type),*>(call, $(zero_sized::<$closure>()),*) }
                }
                if is_modern() {
                    return modern::<$($type,)* $($closure),*>;
                }
            }
            unsafe fn plain<$($type: Copy,)* $($closure: $bound + Copy),*>(
                inputs: &[Operand], outputs: &[*mut u8], count: usize,
            ) {
                // Every 64-bit ARM CPU has vector instructions and FMA.
                let call = LoopCall { inputs, outputs, count, is_modern: cfg!(target_arch = "aarch64") };
                // SAFETY: the caller upholds the loop's contract, and non-capturing closures are zero-sized.
                unsafe { $loop::<$($type),*>(call, $(zero_sized::<$closure>()),*) }
            }
            plain::<$($type,)* $($closure),*>
        }
    };
}

/// Evaluates `$kernel` with `$T` defined as the Rust type of `$dtype`. Gives `None` if `$dtype` is not listed.
macro_rules! typed {
    ($dtype:expr, $T:ident, [$($kind:ident $native:ty),*], $kernel:expr) => {
        match $dtype {
            $(DType::$kind => { type $T = $native; Some($kernel) })*
            _ => None,
        }
    };
}
macro_rules! unsigned { ($d:expr, $T:ident, $k:expr) => { typed!($d, $T, [U8 u8, U16 u16, U32 u32, U64 u64], $k) } }
macro_rules! floats { ($d:expr, $T:ident, $k:expr) => { typed!($d, $T, [F32 f32, F64 f64], $k) } }
macro_rules! integers {
    ($d:expr, $T:ident, $k:expr) => {
        typed!($d, $T, [I8 i8, I16 i16, I32 i32, I64 i64, U8 u8, U16 u16, U32 u32, U64 u64], $k)
    };
}

/// Evaluates `$body` with `$join` defined as the operation of running sums or products of 64-bit numbers. Each
/// operation gets its own loop, because a branch per element would cost more than the addition.
macro_rules! scanning {
    ($fold:expr, $dtype:expr, $join:ident, $body:expr) => {
        match ($dtype, $fold) {
            (DType::F64, Fold::Sum) => {
                let $join = |a: f64, b: f64| a + b;
                $body
            }
            (DType::F64, _) => {
                let $join = |a: f64, b: f64| a * b;
                $body
            }
            // In two's complement, signed and unsigned integers have the same sums and products.
            (_, Fold::Sum) => {
                let $join = u64::wrapping_add;
                $body
            }
            _ => {
                let $join = u64::wrapping_mul;
                $body
            }
        }
    };
}
