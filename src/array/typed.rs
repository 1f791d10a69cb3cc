//! Macros that compile a loop for several CPUs and element types, and select the right version.

/// Defines a function that returns a loop. On x86-64 the loop is compiled for all CPUs and for each of the listed
/// instruction sets, and the function returns the first version that the CPU can run.
///
/// The function's arguments must be non-capturing closures. `$loop` is called with a
/// [`LoopCall`](super::kernel::LoopCall) and these closures.
macro_rules! compiled_for {
    (
        $sets:tt, $(#[$doc:meta])* $pick:ident, $loop:ident, <$($type:ident),*>, ($($closure:ident: $bound:path),*)
    ) => {
        $(#[$doc])*
        pub(super) fn $pick<$($type: Copy,)* $($closure: $bound + Copy),*>($(_: $closure),*) -> Kernel {
            compiled_for!(@choose $sets, ($loop, [$($type),*], [$($closure: $bound),*]))
        }
    };
    (@choose [$($set:ident $features:literal),*], $loop:tt) => {{
        $(
            #[cfg(target_arch = "x86_64")]
            if $crate::cpu::instruction_set() >= $crate::cpu::InstructionSet::$set {
                return compiled_for!(@version [$features], true, $loop);
            }
        )*
        // Every 64-bit ARM CPU has vector instructions and FMA.
        compiled_for!(@version [], cfg!(target_arch = "aarch64"), $loop)
    }};
    (
        @version [$($features:literal)?], $is_modern:expr,
        ($loop:ident, [$($type:ident),*], [$($closure:ident: $bound:path),*])
    ) => {{
        $(#[target_feature(enable = $features)])?
        unsafe fn version<$($type: Copy,)* $($closure: $bound + Copy),*>(
            inputs: &[Operand], outputs: &[*mut u8], count: usize,
        ) {
            let call = LoopCall { inputs, outputs, count, is_modern: $is_modern };
            // SAFETY: the caller upholds the loop's contract, and non-capturing closures are zero-sized.
            unsafe { $loop::<$($type),*>(call, $(zero_sized::<$closure>()),*) }
        }
        version::<$($type,)* $($closure),*>
    }};
}

/// Compiles a loop for all CPUs and for AVX2. A loop that waits for memory is about 10 % slower with AVX-512.
macro_rules! compiled_twice {
    ($($loop:tt)*) => { compiled_for!([Avx2 "avx2,fma,bmi2"], $($loop)*); };
}

/// Compiles a loop for AVX-512 as well. This suits functions that take many instructions for each element.
macro_rules! compiled_thrice {
    ($($loop:tt)*) => {
        compiled_for!([Avx512 "avx512f,avx512bw,avx512dq,avx512vl,bmi2", Avx2 "avx2,fma,bmi2"], $($loop)*);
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
